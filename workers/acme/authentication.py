"""Authenticate ACME requests, running the cheap checks before the signature check."""

from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

import msgspec

from broker.common.clock import boottime_ms
from broker.wire.certificates.acme import ACMEAccount, ACMERequestSigner, FindACMEAccount
from workers.acme.logic import jws, problems
from workers.acme.logic.nonces import NonceStore
from workers.acme.logic.urls import BaseURL
from workers.acme.primary_client import PrimaryClient
from workers.shared.httpserver.routes import HTTPRequest

JOSE = "application/jose+json"
UNSUPPORTED_MEDIA_TYPE = 415
CACHED_KEYS_MAX = 1024


class VerifiedJWS(msgspec.Struct, frozen=True):
    """A verified JWS and its signing key. `account_id` is empty if it used `jwk`, not `kid`."""

    base_url: BaseURL
    message: jws.ParsedJWS
    key: jws.PublicKey
    account_id: str = ""

    @property
    def decoded_payload(self) -> dict[str, Any]:
        return self.message.decode_json_payload()

    @property
    def signing_account(self) -> ACMERequestSigner:
        """The account that signed the request.

        Raises:
            ACMEError: The request used `jwk`, so it does not identify an account.
        """
        if not self.account_id:
            raise problems.make_malformed_error(
                "this request must be signed by an account: use kid, not jwk"
            )
        return ACMERequestSigner(self.account_id, self.key.thumbprint)


class JWSVerifier:
    """Verifies ACME requests. Account keys are cached, because parsing them is slow."""

    def __init__(self, primary: PrimaryClient, nonces: NonceStore) -> None:
        self._primary = primary
        self._nonces = nonces
        self._keys: OrderedDict[str, jws.PublicKey] = OrderedDict()

    async def verify_request(
        self, request: HTTPRequest, base_urls: Sequence[BaseURL], raw: bytes
    ) -> VerifiedJWS:
        """Parse a request body as a JWS and verify its URL, nonce and signature.

        The JWS may address this server by any of `base_urls`.

        Raises:
            ACMEError: The JWS is malformed or fails a check.
            MeshError: The account lookup failed.
        """
        if request.head.media != JOSE:
            raise problems.ACMEError(
                "malformed", UNSUPPORTED_MEDIA_TYPE, f"the content type must be {JOSE}"
            )
        message = jws.parse_jws(raw)
        by_url = {base.build_request_url(request.head.target): base for base in base_urls}
        base_url = by_url.get(message.header.url, base_urls[0])
        jws.check_protected_header(message.header, base_url.build_request_url(request.head.target))
        if not self._nonces.consume(message.header.nonce, boottime_ms()):
            raise problems.make_bad_nonce_error()
        if message.header.jwk is not None:
            key = jws.parse_jwk(message.header.jwk)
            jws.verify_signature(message, key)
            return VerifiedJWS(base_url, message, key)
        account_id = message.account_id
        return VerifiedJWS(
            base_url, message, await self._verify_with_account_key(message, account_id), account_id
        )

    async def load_valid_account(self, signed: VerifiedJWS) -> ACMEAccount:
        """Return the signing account, for requests that the broker does not authorize itself.

        Raises:
            ACMEError: The account was deactivated or revoked, or no longer has this key.
        """
        signer = signed.signing_account
        account = await self._primary.request(FindACMEAccount(signer.account_id), ACMEAccount)
        if account.key != signer.key:
            self.evict_account_key(signer.account_id)
            raise problems.ACMEError(
                "unauthorized", problems.FORBIDDEN, "this account no longer uses this key"
            )
        return require_valid_account(account)

    def evict_account_key(self, account_id: str) -> None:
        """Remove an account's key from the cache."""
        self._keys.pop(account_id, None)

    async def _verify_with_account_key(
        self, message: jws.ParsedJWS, account_id: str
    ) -> jws.PublicKey:
        cached = self._keys.get(account_id)
        if cached is not None:
            try:
                jws.verify_signature(message, cached)
            except problems.ACMEError:
                # The key may have been changed through another node.
                self.evict_account_key(account_id)
            else:
                self._keys.move_to_end(account_id)
                return cached
        account = await self._primary.request(FindACMEAccount(account_id), ACMEAccount)
        key = jws.parse_jwk(msgspec.json.decode(account.jwk, type=dict[str, Any]))
        jws.verify_signature(message, key)
        self._keys[account_id] = key
        if len(self._keys) > CACHED_KEYS_MAX:
            self._keys.popitem(last=False)
        return key


def require_valid_account(account: ACMEAccount) -> ACMEAccount:
    """Return the account, or raise ACMEError if it is no longer valid (RFC 8555, 7.3.6)."""
    if account.state != "valid":
        raise problems.ACMEError(
            "unauthorized",
            problems.UNAUTHORIZED,
            f"this account was {account.state}",
            hint="register again with a new key",
        )
    return account

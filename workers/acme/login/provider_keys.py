"""Cache the provider's signing keys, so that no flood of tokens becomes a flood of requests."""

import asyncio

from broker.common.clock import boottime_ms
from broker.common.errors import BadCredentialError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import OutboundSettings
from workers.acme.login import id_token
from workers.shared.certificates.crl_lookup import CRL_FILE, get_crl_file_inode_and_mtime
from workers.shared.oidc import OIDCProvider

MAX_AGE_MS = 600_000
"""A key that the provider has withdrawn is accepted for at most this long."""
REFETCH_INTERVAL_MS = 60_000
RETRY_INTERVAL_MS = 5_000


class ProviderKeys:
    """The keys of one issuer. Concurrent requests share one fetch."""

    def __init__(self, paths: Paths, outbound: OutboundSettings, issuer: str) -> None:
        self.issuer = issuer
        self._paths = paths
        self._outbound = outbound
        self._crl_version = ""
        self._keys: list[id_token.Key] = []
        self._failure: PeerUnreachableError | None = None
        self._expires_ms = self._refetch_at_ms = self._retry_at_ms = 0
        self._fetching = asyncio.Lock()

    async def verify(self, token: id_token.UnverifiedToken) -> None:
        """Verify a token's signature. An unknown key causes a new fetch, at most once a minute.

        Raises:
            BadCredentialError: The provider did not sign the token.
            PeerUnreachableError: Its keys cannot be fetched.
        """
        if self._accepts(token):
            return
        async with self._fetching:
            if self._accepts(token):
                return
            now_ms = boottime_ms()
            is_stale = not self._is_fresh()
            if now_ms >= self._retry_at_ms and (is_stale or now_ms >= self._refetch_at_ms):
                await self._fetch()
                if not is_stale and self._failure is None:
                    self._refetch_at_ms = now_ms + REFETCH_INTERVAL_MS
        if self._failure is not None:
            raise PeerUnreachableError(self._failure.detail, hint=self._failure.hint)
        if not id_token.is_signed_by(token, self._keys):
            raise BadCredentialError(
                f"the ID token is not signed with a key of {self.issuer}",
                hint="if the provider has just changed its keys, sign in again in a minute",
            )

    def _accepts(self, token: id_token.UnverifiedToken) -> bool:
        return self._is_fresh() and id_token.is_signed_by(token, self._keys)

    def _is_fresh(self) -> bool:
        """A new CRL may revoke the certificate of the server that sent the keys."""
        return boottime_ms() < self._expires_ms and self._crl_version == self._read_crl_version()

    def _read_crl_version(self) -> str:
        return get_crl_file_inode_and_mtime(self._paths.trust / CRL_FILE)

    async def _fetch(self) -> None:
        crl_version = self._read_crl_version()
        try:
            jwks = await OIDCProvider(self._paths, self._outbound, self.issuer).ask(
                OIDCProvider.fetch_keys
            )
        except PeerUnreachableError as error:
            self._failure = error
            self._retry_at_ms = boottime_ms() + RETRY_INTERVAL_MS
        else:
            self._keys = id_token.import_keys(jwks)
            self._failure = None
            self._expires_ms = boottime_ms() + MAX_AGE_MS
            self._crl_version = crl_version

"""Verify an ID token, as OpenID Connect Core 1.0 describes in section 3.1.3.7. No I/O.

The nonce is not checked: `step` chose it, and the device flow has none. The broker accepts each
token once instead, and checks its age.
"""

import contextlib
import hashlib
import re
import warnings
from base64 import urlsafe_b64decode
from collections.abc import Iterable
from typing import Annotated, Any, NamedTuple

import msgspec
from joserfc import jwk, jws
from joserfc.errors import JoseError

from broker.common.duration import format_duration_floor
from broker.common.errors import BadCredentialError
from broker.common.units import UnixSeconds
from broker.wire.ids import Text
from broker.wire.people.login import (
    CLAIM_LENGTH_MAX,
    GROUPS_MAX,
    Claim,
    LoginConfig,
    VerifiedClaims,
)
from workers.shared.oidc import ALGORITHMS

LENGTH_MAX = 32_768
HEADER_LENGTH_MAX = 8_192
LEEWAY_S = 60
RSA_BITS_MIN = 2_048
_COMPACT = re.compile(r"([\w-]+)\.([\w-]+)\.[\w-]*", re.ASCII)
_CLOCK_HINT = "sign in again; if that fails too, correct the clock of the CA or the provider"
_ISSUER_ALIASES = {"accounts.google.com": "https://accounts.google.com"}
"""Google may omit the scheme from `iss`."""
_JOSE_ERRORS = (JoseError, ValueError, TypeError, KeyError)

Key = jwk.RSAKey | jwk.ECKey | jwk.OKPKey
_Time = Annotated[float, msgspec.Meta(ge=0, le=1 << 40)]


class _Header(msgspec.Struct, frozen=True):
    alg: str
    kid: str | None = None
    typ: str = "JWT"


class _Claims(msgspec.Struct, frozen=True):
    iss: str
    sub: Claim
    aud: str | list[str]
    exp: _Time
    iat: _Time
    nbf: _Time = 0
    azp: str | None = None
    typ: Any = None
    events: Any = None
    email: Text | None = None
    email_verified: Any = None
    preferred_username: Any = None


class UnverifiedToken(NamedTuple):
    """A token in compact serialization, with an acceptable header."""

    text: str
    key_id: str | None
    payload: bytes


def parse(text: str) -> UnverifiedToken:
    """Split a token and check its header, or raise `BadCredentialError`."""
    match = _COMPACT.fullmatch(text) if len(text) <= LENGTH_MAX else None
    try:
        encoded_header, payload = map(_decode_base64url, match.groups() if match else ())
        header = msgspec.json.decode(encoded_header, type=_Header)
    except ValueError, RecursionError, msgspec.MsgspecError:
        raise BadCredentialError(
            "the token is not a signed JWT", hint="the provider must send unencrypted ID tokens"
        ) from None
    if header.alg not in ALGORITHMS:
        raise BadCredentialError(
            f"the ID token's algorithm {header.alg[:20]!r} is not accepted",
            hint="have the provider sign ID tokens with RS256 or ES256",
        )
    if header.typ.lower().removeprefix("application/") not in {"jwt", "jose", "id_token+jwt"}:
        raise BadCredentialError(f"this is not an ID token: its type is {header.typ[:40]!r}")
    return UnverifiedToken(text, header.kid, payload)


def import_keys(jwks: Iterable[dict[str, Any]]) -> list[Key]:
    """Return the usable keys. One that is malformed or weak does not affect the others."""
    keys = []
    for data in jwks:
        with contextlib.suppress(*_JOSE_ERRORS), warnings.catch_warnings(action="ignore"):
            key = jwk.import_key(data)
            is_weak = isinstance(key, jwk.RSAKey) and key.public_key.key_size < RSA_BITS_MIN
            if isinstance(key, Key) and not is_weak:
                keys.append(key)
    return keys


def is_signed_by(token: UnverifiedToken, keys: Iterable[Key]) -> bool:
    registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
    registry.max_header_length = HEADER_LENGTH_MAX
    for key in keys:
        if token.key_id in (None, key.kid):
            with contextlib.suppress(*_JOSE_ERRORS), warnings.catch_warnings(action="ignore"):
                return (
                    jws.deserialize_compact(token.text, key, registry=registry).payload
                    == token.payload
                )
    return False


def check_claims(token: UnverifiedToken, config: LoginConfig, now: int) -> VerifiedClaims:
    """Return the claims of a token whose signature was verified, or raise `BadCredentialError`."""
    try:
        claims = msgspec.json.decode(token.payload, type=_Claims)
        groups = msgspec.json.decode(token.payload).get(config.groups_claim)
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise BadCredentialError(f"the ID token's claims are invalid: {error}") from None
    if _ISSUER_ALIASES.get(claims.iss, claims.iss) != config.issuer:
        raise BadCredentialError(f"the ID token is from {claims.iss[:256]!r}, not {config.issuer}")
    audiences = [claims.aud] if isinstance(claims.aud, str) else claims.aud
    # With several audiences, only `azp` shows that the token was not issued to another client.
    party = claims.azp or (audiences[0] if len(set(audiences)) == 1 else None)
    if config.client_id not in audiences or party != config.client_id:
        raise BadCredentialError(
            f"the ID token was issued to another client than {config.client_id!r}",
            hint="sign in with step ssh login or step ca certificate, without --token",
        )
    if claims.typ not in (None, "ID") or claims.events is not None:
        # Keycloak's access tokens have `typ`, and logout tokens have `events`.
        raise BadCredentialError("this is an access or logout token, not an ID token")
    if now >= claims.exp + LEEWAY_S:
        ago = format_duration_floor(int(now - claims.exp))
        raise BadCredentialError(
            f"by the CA's clock, the ID token expired {ago} ago", hint=_CLOCK_HINT
        )
    if now < claims.nbf - LEEWAY_S:
        raise BadCredentialError(
            "by the CA's clock, the ID token is not valid yet", hint=_CLOCK_HINT
        )
    username = claims.preferred_username
    return VerifiedClaims(
        issuer=config.issuer,
        client_id=config.client_id,
        subject=claims.sub,
        issued_at=UnixSeconds(int(claims.iat)),
        token_hash=hashlib.sha256(token.text.rpartition(".")[0].encode()).hexdigest(),
        email=claims.email or "",
        email_verified=claims.email_verified is True or claims.email_verified == "true",
        groups=None if groups is None else _select_groups(groups, config),
        username=username[:CLAIM_LENGTH_MAX] if isinstance(username, str) else "",
    )


def _select_groups(claim: object, config: LoginConfig) -> tuple[str, ...]:
    """Return a bounded list of groups, starting with those that have a rule."""
    mapped = {rule.name for rule in config.groups}
    values = claim if isinstance(claim, list | dict) else [claim]  # Zitadel's roles are keys
    groups = {
        name for name in values if isinstance(name, str) and 0 < len(name) <= CLAIM_LENGTH_MAX
    }
    return tuple(sorted(groups, key=lambda name: (name not in mapped, name))[:GROUPS_MAX])


def _decode_base64url(text: str) -> bytes:
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))

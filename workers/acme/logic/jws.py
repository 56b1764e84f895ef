"""Parse and verify JWS messages (RFC 7515, flattened JSON) as restricted by RFC 8555, 6.2.

`alg` must be on a fixed list. Exactly one of `jwk` and `kid` must be present. Only the protected
header is used, and it must name the request URL.

joserfc is imported on first use. With its dependencies it takes 10 MB, and a standby may never
receive a request.
"""

import hashlib
import re
import warnings
from base64 import urlsafe_b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import msgspec

from workers.acme.logic.problems import BAD_REQUEST, UNAUTHORIZED, ACMEError, make_malformed_error

if TYPE_CHECKING:
    from joserfc.jwk import ECKey, OKPKey, RSAKey

    Key = ECKey | OKPKey | RSAKey

_KEY_KINDS = {
    "ES256": ("P-256",),
    "ES384": ("P-384",),
    "ES512": ("P-521",),
    "RS256": ("RSA",),
    "EdDSA": ("Ed25519", "Ed448"),
    "Ed25519": ("Ed25519",),
}
"""The curves or key types that each algorithm works with. RFC 9864 added the name Ed25519."""
ALGORITHMS = tuple(_KEY_KINDS)
HEADER_BYTES_MAX = 4096
"""Overrides joserfc's limit of 512 bytes; a 4096-bit RSA key alone takes 700."""
RSA_BITS = range(2048, 4097)
_MEMBERS = {"EC": ("crv", "kty", "x", "y"), "OKP": ("crv", "kty", "x"), "RSA": ("e", "kty", "n")}
"""Required JWK members by key type, in thumbprint order (RFC 7638, 3.2; RFC 8037, 2)."""
_BASE64URL = re.compile(r"[A-Za-z0-9_-]*")
_ACCOUNT = re.compile(r"/acme/account/([0-9a-f]{64})")


class FlattenedJWS(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A flattened JWS. An unprotected `header` is rejected as an unknown field (RFC 8555, 6.2)."""

    protected: str
    payload: str
    signature: str


class ProtectedHeader(msgspec.Struct, frozen=True):
    """The protected header of a JWS."""

    alg: str
    url: str = ""
    nonce: str = ""
    kid: str = ""
    jwk: dict[str, Any] | None = None
    crit: msgspec.Raw | None = None
    b64: msgspec.Raw | None = None


class ParsedJWS(msgspec.Struct, frozen=True):
    """A parsed JWS whose signature has not been verified yet."""

    envelope: FlattenedJWS
    header: ProtectedHeader
    payload: bytes

    def decode_json_payload(self) -> dict[str, Any]:
        """Decode the payload as a JSON object, treating an empty payload as `{}`.

        Raises:
            ACMEError: The payload is not a JSON object.
        """
        payload: dict[str, Any] = _decode_json(self.payload or b"{}", dict[str, Any], "payload")
        return payload

    @property
    def account_id(self) -> str:
        """The account ID in `kid`, regardless of the host name in that URL.

        Raises:
            ACMEError: `kid` is not an account URL.
        """
        match = _ACCOUNT.search(self.header.kid)
        if match is None or match.end() != len(self.header.kid):
            raise make_malformed_error("kid is not an account URL of this CA")
        return match[1]


class PublicKey(msgspec.Struct, frozen=True):
    """A signing key with its JWK text (as stored in the journal) and its hex thumbprint."""

    jwk: str
    thumbprint: str
    key: Any

    @property
    def spki_hash(self) -> str:
        """The SHA-256 hash of the SubjectPublicKeyInfo, by which certificates are looked up."""
        return hashlib.sha256(self.key.as_der(private=False)).hexdigest()


def parse_jws(raw: bytes) -> ParsedJWS:
    """Parse a request body as a JWS, or raise ACMEError."""
    return decode_jws(_decode_json(raw, FlattenedJWS, "body"))


def decode_jws(envelope: FlattenedJWS) -> ParsedJWS:
    """Decode the protected header and the payload.

    Raises:
        ACMEError: The JWS is not allowed by RFC 8555, 6.2.
    """
    if len(envelope.protected) > HEADER_BYTES_MAX:
        raise make_malformed_error(
            f"the protected header is longer than {HEADER_BYTES_MAX} characters"
        )
    header = _decode_json(
        decode_base64url(envelope.protected, "protected"), ProtectedHeader, "protected header"
    )
    if header.crit is not None or header.b64 is not None:
        raise make_malformed_error(
            "the protected header uses an unsupported extension (crit or b64)"
        )
    return ParsedJWS(envelope, header, decode_base64url(envelope.payload, "payload"))


def check_protected_header(header: ProtectedHeader, url: str) -> None:
    """Raise ACMEError unless the header has a valid `alg`, one key reference and this `url`."""
    if header.alg not in ALGORITHMS:
        raise ACMEError(
            "badSignatureAlgorithm",
            BAD_REQUEST,
            f"unsupported signature algorithm {header.alg[:16]}",
            hint=f"use one of {', '.join(ALGORITHMS)}",
            more={"algorithms": list(ALGORITHMS)},
        )
    if (header.jwk is None) == (not header.kid):
        raise make_malformed_error("the protected header must contain exactly one of jwk and kid")
    if not header.url:
        raise make_malformed_error("the protected header has no url")
    if _BASE64URL.fullmatch(header.nonce) is None:  # RFC 8555, 6.5.2
        raise make_malformed_error("nonce is not unpadded base64url")
    if header.url != url:  # RFC 8555, 6.4
        raise ACMEError(
            "unauthorized",
            UNAUTHORIZED,
            f"the JWS url {header.url[:200]} does not match the request URL {url[:200]}",
            hint="connect to this CA by a name in its certificate, or set acme.url on the CA",
        )


def parse_jwk(jwk: dict[str, Any]) -> PublicKey:
    """Parse the public key in a JWK, ignoring all other members.

    Raises:
        ACMEError: The key is invalid or has an unsupported type or size.
    """
    from joserfc.errors import JoseError  # noqa: PLC0415 (lazy import)
    from joserfc.jwk import import_key  # noqa: PLC0415

    kind = jwk.get("kty")
    members = _MEMBERS.get(kind) if isinstance(kind, str) else None
    if members is None:
        raise _make_bad_public_key_error("unsupported key type; use EC, RSA or OKP")
    public_jwk = {name: jwk.get(name) for name in members}
    if not all(isinstance(value, str) for value in public_jwk.values()):
        raise _make_bad_public_key_error(
            f"a key of type {kind} requires the fields {', '.join(members)}"
        )
    try:
        with _suppress_joserfc_warnings():
            key = import_key(public_jwk)  # type: ignore[arg-type]  # all values are strings
        bits = getattr(key.public_key, "key_size", 0)
    except JoseError, ValueError, TypeError, KeyError:
        raise _make_bad_public_key_error("the account key is invalid") from None
    if kind == "RSA" and bits not in RSA_BITS:
        raise _make_bad_public_key_error(
            f"unsupported RSA key size of {bits} bits; use 2048 to 4096"
        )
    text = msgspec.json.encode(public_jwk).decode()
    thumbprint = decode_base64url(key.thumbprint(), "thumbprint").hex()
    return PublicKey(text, thumbprint, key)


def verify_signature(message: ParsedJWS, key: PublicKey) -> None:
    """Raise ACMEError unless the message was signed with this key."""
    from joserfc import jws  # noqa: PLC0415 (lazy import)
    from joserfc.errors import JoseError  # noqa: PLC0415

    kinds = _KEY_KINDS[message.header.alg]
    if key.key.get("crv", "RSA") not in kinds:
        raise _make_bad_public_key_error(
            f"{message.header.alg} requires a key of type {' or '.join(kinds)}"
        )
    registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
    registry.max_header_length = HEADER_BYTES_MAX
    envelope = message.envelope
    signed: jws.FlattenedJSONSerialization = {
        "protected": envelope.protected,
        "payload": envelope.payload,
        "signature": envelope.signature,
    }
    try:
        with _suppress_joserfc_warnings():
            jws.deserialize_json(signed, key.key, registry=registry)
    except JoseError, ValueError, TypeError, KeyError:
        raise make_malformed_error("the JWS signature is invalid") from None


@contextmanager
def _suppress_joserfc_warnings() -> Iterator[None]:
    """Suppress joserfc's warnings about short keys and the algorithm name EdDSA."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def decode_base64url(text: str, field: str) -> bytes:
    """Decode unpadded base64url, or raise an ACMEError that names `field`."""
    if _BASE64URL.fullmatch(text) is None or len(text) % 4 == 1:
        raise make_malformed_error(f"{field} is not unpadded base64url")
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))


def _decode_json(raw: bytes, kind: type[Any], field: str) -> Any:
    try:
        return msgspec.json.decode(raw, type=kind)
    except msgspec.ValidationError as error:
        raise make_malformed_error(f"invalid {field}: {error}") from None
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError:
        raise make_malformed_error(f"the {field} is not valid JSON") from None


def _make_bad_public_key_error(detail: str) -> ACMEError:
    return ACMEError("badPublicKey", BAD_REQUEST, detail)

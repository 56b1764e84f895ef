"""Minimal ACME client helpers: JWS signing and broker requests for accounts."""

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
)
from joserfc import jws
from joserfc.jwk import ECKey, OctKey, OKPKey, RSAKey

from broker.wire.certificates.acme import (
    ACMERequestSigner,
    CreateOrFindACMEAccount,
    ExternalAccountBinding,
)
from workers.acme.logic.jws import PublicKey, parse_jwk

Key = ECKey | RSAKey | OKPKey
URL = "https://ca.home.internal:7646/acme/new-account"


def encode_base64url(raw: bytes) -> str:
    """Encode as unpadded base64url."""
    return urlsafe_b64encode(raw).decode().rstrip("=")


def decode_base64url(text: str) -> bytes:
    """Decode unpadded base64url."""
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))


def encode_certificate_id(leaf: x509.Certificate) -> str:
    """Return the certificate's identifier for renewal information (RFC 9773, section 4.1)."""
    issuer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    serial = leaf.serial_number.to_bytes(leaf.serial_number.bit_length() // 8 + 1)
    return f"{encode_base64url(issuer.key_identifier or b'')}.{encode_base64url(serial)}"


def generate_account_key() -> ECKey:
    """Return a new account key."""
    return ECKey.generate_key("P-256")


def get_public_jwk(key: Key) -> PublicKey:
    """Return the public key as the ACME server parses it from a JWK."""
    return parse_jwk(dict(key.as_dict(private=False)))


def encode_public_key_der(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the DER SubjectPublicKeyInfo of the key."""
    return key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def sign_jws(key: Key, payload: object, alg: str = "ES256", **header: Any) -> dict[str, Any]:
    """Return a signed JWS. An empty string as `payload` makes it a POST-as-GET request."""
    raw = b"" if payload == "" else json.dumps(payload).encode()
    registry = jws.JWSRegistry(algorithms=[alg], strict_check_header=False)
    registry.max_header_length = 8192
    member: Any = {"protected": {"alg": alg, **header}}
    return dict(jws.serialize_json(member, raw, key, registry=registry))


def make_external_account_binding(
    key: Key, kid: str, mac_key: str, url: str = URL, alg: str = "HS256"
) -> dict[str, Any]:
    """Return an external account binding for this key."""
    registry = jws.JWSRegistry(algorithms=[alg], strict_check_header=False)
    member: Any = {"protected": {"alg": alg, "kid": kid, "url": url}}
    payload = json.dumps(key.as_dict(private=False)).encode()
    secret = OctKey.import_key(decode_base64url(mac_key))
    return dict(jws.serialize_json(member, payload, secret, registry=registry))


def make_new_account_request(key: Key, kid: str = "", mac_key: str = "") -> CreateOrFindACMEAccount:
    """Return the broker request that the ACME server sends for newAccount."""
    public_key, binding = get_public_jwk(key), None
    if kid:
        inner = make_external_account_binding(key, kid, mac_key)
        text = f"{inner['protected']}.{inner['payload']}".encode()
        binding = ExternalAccountBinding(kid, "HS256", text, decode_base64url(inner["signature"]))
    return CreateOrFindACMEAccount(
        public_key.jwk, public_key.thumbprint, "10.0.0.9", "test/1", binding=binding
    )


def make_account_signer(key: Key) -> ACMERequestSigner:
    """Return the `ACMERequestSigner` for an account that still uses its original key."""
    thumbprint = get_public_jwk(key).thumbprint
    return ACMERequestSigner(thumbprint, thumbprint)

"""ACME challenge tokens and key authorizations (RFC 8555, section 8.1)."""

import hashlib
from base64 import urlsafe_b64encode

from broker.wire.ids import Hex


def derive_challenge_token(order_id: Hex, at: int, challenge: str) -> str:
    """Derive a challenge's token from its order ID, which only the account knows.

    The token must encode whole bytes, because certbot decodes and re-encodes it.
    """
    return encode_base64url(hashlib.sha256(f"{order_id} {at} {challenge}".encode()).digest())


def build_key_authorization(token: str, thumbprint: Hex) -> str:
    """Return the key authorization: the token and the thumbprint of the account key."""
    return f"{token}.{encode_base64url(bytes.fromhex(thumbprint))}"


def encode_base64url(raw: bytes) -> str:
    """Encode bytes as base64url without padding."""
    return urlsafe_b64encode(raw).decode().rstrip("=")

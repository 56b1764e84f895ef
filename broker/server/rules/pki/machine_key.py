"""Ed25519 (RFC 8032) machine keys, with which a node that holds the CA key proves its identity.

A certificate is not enough, because an attacker with a stolen CA key can issue one for any member
ID. The public key is recorded in the roster, and the private key never leaves the machine.

A proof covers the content of the request, so a replay is harmless: it yields the same key package,
encrypted to the same one-time key, submits the same journal entries again, or repeats a forwarded
request under its original ID.
"""

from typing import Literal

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

Purpose = Literal["accept", "adopt", "forward"]
LABEL = b"certmesh key holder 1\x00"
PUBLIC_KEY_HEX_DIGITS = 64
LENGTH_BYTES = 4


def derive_machine_public_key(secret: bytes) -> str:
    """Return the hex public key for a 32-byte Ed25519 private key."""
    return Ed25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw().hex()


def sign_with_machine_key(secret: bytes, mesh_id: str, purpose: Purpose, *parts: bytes) -> bytes:
    """Sign a request, given as `parts`, with the machine key `secret`."""
    return Ed25519PrivateKey.from_private_bytes(secret).sign(
        _build_bytes_to_sign(mesh_id, purpose, parts)
    )


def is_valid_machine_key_signature(
    public: str, proof: bytes, mesh_id: str, purpose: Purpose, parts: tuple[bytes, ...]
) -> bool:
    """Return whether `proof` is a valid signature of this request under the key `public`."""
    try:
        key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(public))
        key.verify(proof, _build_bytes_to_sign(mesh_id, purpose, parts))
    except ValueError, InvalidSignature:
        return False
    return True


def _build_bytes_to_sign(mesh_id: str, purpose: Purpose, parts: tuple[bytes, ...]) -> bytes:
    """Return the bytes to sign, with length-prefixed parts so that they are unambiguous."""
    framed = (mesh_id.encode(), purpose.encode(), *parts)
    return LABEL + b"".join(len(part).to_bytes(LENGTH_BYTES) + part for part in framed)

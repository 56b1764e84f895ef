"""Derive ACME external account binding (EAB) keys (RFC 8555 7.3.4) on demand.

EAB keys are never stored. They are derived from the CA's wrapping (key-encryption) key, which all
nodes that hold the CA key share, so an EAB key works on any of them. A replacement CA has a new
wrapping key, so EAB keys exposed by a stolen CA stop working when that CA is replaced.
"""

import hmac
from collections.abc import Iterable

from broker.server.rules.pki.seal_format import derive_hkdf_key
from broker.wire.certificates.acme import ExternalAccountBinding

PURPOSE = "acme binding"
_HASHES = {"HS256": "sha256", "HS384": "sha384", "HS512": "sha512"}


def derive_eab_key(wrapping_key: bytes, mesh_id: str, guest_id: str) -> bytes:
    """Derive the ACME external account binding (EAB) HMAC key for a non-member device (guest).

    The guest ID is also the EAB key ID. The first bit is cleared so that the base64url form never
    starts with a dash, which certbot would parse as an option.
    """
    key = derive_hkdf_key(b"", mesh_id, f"{PURPOSE} {guest_id}", wrapping_key)
    return bytes((key[0] & 0x7F,)) + key[1:]


def is_eab_mac_valid(binding: ExternalAccountBinding, keys: Iterable[bytes]) -> bool:
    """Return whether an ACME external account binding's MAC is valid under any of the keys."""
    hash_name = _HASHES[binding.algorithm]
    return any(
        hmac.compare_digest(hmac.digest(key, binding.signed, hash_name), binding.mac)
        for key in keys
    )

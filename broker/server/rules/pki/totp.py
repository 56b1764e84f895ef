"""Time-based one-time passwords (TOTP) for enrollment and for unlocking the CA.

SHA-1, six digits and 30 seconds are the only parameters that all authenticator apps support. HMAC
does not depend on SHA-1's collision resistance (RFC 6238 section 1.2). Each time step may be used
once: `find_matching_time_step` returns it, and the caller records it in the ledger.
"""

import base64

from cryptography.hazmat.primitives import constant_time
from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.hotp import HOTP
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.server.rules.pki import seal_format

SECRET_BYTES = 20
"""RFC 4226 section 4, R6: 160 bits recommended."""
STEP_S = 30
DIGITS = 6
GROUP_CHARACTERS = 4


def build_otpauth_uri(secret: bytes, name: str) -> str:
    """Return the `otpauth://` URI for an authenticator app to scan.

    `name` labels the entry. An app replaces an existing entry that has the same name.
    """
    totp = TOTP(secret, DIGITS, SHA1(), STEP_S)  # noqa: S303 (required by authenticator apps)
    return totp.get_provisioning_uri(name, "certmesh")


def format_totp_key(secret: bytes) -> str:
    """Format the secret for manual entry, as base32 in groups of four."""
    text = base64.b32encode(secret).decode("ascii").rstrip("=")
    return " ".join(
        text[start : start + GROUP_CHARACTERS] for start in range(0, len(text), GROUP_CHARACTERS)
    )


def find_matching_time_step(secret: bytes, code: str, now: int, window: int) -> int | None:
    """Return the time step that `code` is valid for, or None (RFC 6238 sections 4 and 5.2).

    `window` steps are accepted on either side of the current one. All of them are compared in
    constant time, regardless of which matches. Anything but six ASCII digits never matches.
    """
    if len(code) != DIGITS or not (code.isascii() and code.isdigit()):
        return None
    hotp = HOTP(secret, DIGITS, SHA1())  # noqa: S303 (required by authenticator apps)
    current = now // STEP_S
    offered = code.encode("ascii")
    matched = None
    for step in range(max(0, current - window), current + window + 1):
        if constant_time.bytes_eq(hotp.generate(step), offered):
            matched = step
    return matched


ROTATED_SECRET_PURPOSE = "totp rotated"
"""Differs from the purpose of the vault's TOTP blob, so that the two cannot be swapped."""


def encrypt_totp_secret(
    wrapping_key: bytes, mesh_id: str, secret: bytes, entropy: seal_format.Entropy
) -> seal_format.EncryptedBlob:
    """Encrypt the TOTP enrollment secret under the wrapping key that all CA nodes share."""
    return seal_format.CASecretEncryptor(mesh_id, entropy, 0).encrypt(
        wrapping_key, ROTATED_SECRET_PURPOSE, secret
    )


def decrypt_totp_secret(
    wrapping_key: bytes, mesh_id: str, box: tuple[bytes, bytes]
) -> bytes | None:
    """Decrypt the enrollment secret from (nonce, ciphertext); None if the key is wrong."""
    nonce, ciphertext = box
    if len(nonce) != seal_format.NONCE_BYTES:
        return None
    return seal_format.decrypt_blob(
        wrapping_key, mesh_id, ROTATED_SECRET_PURPOSE, seal_format.EncryptedBlob(nonce, ciphertext)
    )

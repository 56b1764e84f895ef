"""The recovery kit: the secret that decrypts backups and unlocks the CA if all else is lost.

The secret is 32 random bytes, shown as base32 (RFC 4648 section 6) in groups of four. The last
group is a checksum that distinguishes a typo from the wrong kit. The secret is never stored on
a node. Key holders store only the public key derived from it, to which backups are encrypted.
"""

import base64
import hashlib
import re

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, Suite
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from broker.common.errors import BadPassphraseError
from broker.common.text import normalize_whitespace

RECOVERY_BYTES = 32
GROUP_CHARACTERS = 4
SECRET_CHARACTERS = 52
"""Length of 32 bytes in unpadded base32."""
CHECK_BYTES = 5
TEXT_LENGTH_MAX = 4096
"""Maximum input length searched for the secret, about twice the size of a printed kit."""
KEY_LABEL = b"certmesh recovery key 1"
SEAL_LABEL = b"certmesh recovery seal 1\x00"
CHECK_LABEL = b"certmesh recovery check 1\x00"

_LOOKALIKES = str.maketrans({"0": "O", "1": "I", "8": "B"})
"""These digits are not in the base32 alphabet, so they can be corrected unambiguously."""
_GROUPS = re.compile(r"(?=\b((?:[A-Z2-7]{4}\b[\s-]*){14}))")
"""Matches every run of fourteen groups, including overlapping ones."""
_PIN = re.compile(r"sha256\s+((?:[0-9a-f]\s*){64})")


def format_recovery_secret(secret: bytes) -> str:
    """Format the secret as fourteen groups of four characters, the last being a checksum.

    Raises:
        ValueError: The secret is not 32 bytes long.
    """
    if len(secret) != RECOVERY_BYTES:
        raise ValueError(f"a recovery secret must be {RECOVERY_BYTES} bytes long")
    plain = base64.b32encode(secret).decode().rstrip("=") + _compute_secret_checksum(secret)
    starts = range(0, len(plain), GROUP_CHARACTERS)
    return "-".join(plain[start : start + GROUP_CHARACTERS] for start in starts)


def parse_recovery_secret(text: str) -> bytes:
    """Parse the recovery secret from typed input or from the text of a printed kit.

    Case, whitespace, dashes and the `>` of quoted mail are ignored. The digits 0, 1 and 8 are read
    as O, I and B.

    Raises:
        BadPassphraseError: No secret was found, or its checksum is wrong. The error never reveals
            which character is wrong.
    """
    plain = normalize_whitespace(text[:TEXT_LENGTH_MAX]).replace(">", " ").upper()
    runs = [match.group(1) for match in _GROUPS.finditer(plain)] or [plain.translate(_LOOKALIKES)]
    # A fingerprint on the same page can also look like groups; the checksum identifies the secret.
    letters = ["".join(run.replace("-", " ").split()) for run in runs]
    candidates = [run for run in letters if len(run) == SECRET_CHARACTERS + GROUP_CHARACTERS]
    if not candidates:
        raise BadPassphraseError(
            "no recovery kit found: expected fourteen groups of four letters and digits",
            hint="enter the lines below `secret` in the printed recovery kit",
        )
    for run in candidates:
        secret = _decode_secret(run)
        if secret is not None:
            return secret
    raise BadPassphraseError(
        "the recovery kit contains a typo: its checksum does not match",
        hint="compare it with the printed kit, group by group; nothing was changed",
    )


def find_pin(text: str) -> str:
    """Return the CA fingerprint on a printed kit, or "" if the text has none."""
    match = _PIN.search(normalize_whitespace(text[:TEXT_LENGTH_MAX]).replace(">", " ").lower())
    return "".join(match[1].split()) if match else ""


def derive_recovery_private_key(secret: bytes) -> X25519PrivateKey:
    """Derive the X25519 private key that decrypts backups."""
    raw = HKDF(algorithm=SHA256(), length=RECOVERY_BYTES, salt=None, info=KEY_LABEL).derive(secret)
    return X25519PrivateKey.from_private_bytes(raw)


def derive_recovery_public_key(secret: bytes) -> str:
    """Return the public recovery key in hex, as stored in journal records and backup headers."""
    return derive_recovery_private_key(secret).public_key().public_bytes_raw().hex()


def encrypt_to_recovery_public_key(public: str, secret: bytes, purpose: bytes) -> bytes:
    """Encrypt `secret` to the hex public recovery key; the kit itself is not needed.

    The ciphertext decrypts only with the same `purpose`.

    Raises:
        ValueError: `public` is not a valid public key.
    """
    recipient = X25519PublicKey.from_public_bytes(bytes.fromhex(public))
    return make_hpke_suite().encrypt(secret, recipient, info=SEAL_LABEL + purpose)


def decrypt_with_recovery_kit(secret: bytes, sealed: bytes, purpose: bytes) -> bytes | None:
    """Decrypt data encrypted to this recovery kit; None if the kit or `purpose` is wrong."""
    try:
        return make_hpke_suite().decrypt(
            sealed, derive_recovery_private_key(secret), info=SEAL_LABEL + purpose
        )
    except InvalidTag, ValueError:
        return None


def make_hpke_suite() -> Suite:
    """Return the HPKE suite of the recovery kit, of backups and of key transfers."""
    return Suite(KEM.X25519, KDF.HKDF_SHA256, AEAD.AES_256_GCM)


def _compute_secret_checksum(secret: bytes) -> str:
    digest = hashlib.sha256(CHECK_LABEL + secret).digest()[:CHECK_BYTES]
    return base64.b32encode(digest).decode()[:GROUP_CHARACTERS]


def _decode_secret(letters: str) -> bytes | None:
    """Decode a base32 secret; return None if it is invalid or its checksum is wrong."""
    try:
        secret = base64.b32decode(letters[:SECRET_CHARACTERS] + "====")
    except ValueError:  # also raised for non-ASCII characters
        return None
    if not letters.endswith(_compute_secret_checksum(secret)):
        return None
    # The last character encodes one bit of the secret; its other bits must be zero.
    return secret if format_recovery_secret(secret).replace("-", "") == letters else None

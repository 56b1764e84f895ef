"""The recovery kit: the secret that decrypts backups and unlocks the CA if all else is lost.

`kit_text` has its printed form. The secret is never stored on a node. Key holders store only the
public key derived from it, to which backups are encrypted.
"""

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, Suite
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from broker.common import kit_text
from broker.wire.authority.root_key import KIT_LENGTH_MAX

RECOVERY_BYTES = kit_text.SECRET_BYTES
KEY_LABEL = b"certmesh recovery key 1"
SEAL_LABEL = b"certmesh recovery seal 1\x00"


def format_recovery_secret(secret: bytes) -> str:
    return kit_text.format_secret(secret)


def parse_recovery_secret(text: str) -> bytes:
    """Return the secret of the kit in `text`, or raise `BadPassphraseError`.

    Only the CLI searches long notes. It sends the kit alone.
    """
    return kit_text.parse(text[:KIT_LENGTH_MAX]).secret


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

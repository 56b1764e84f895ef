"""Encrypt secret settings for the journal, and keep this node's copy of the shared settings.

The encryption key is derived from the wrapping key that all key holders share, so a backup or a
shared database reveals nothing without the CA key. Each key holder keeps the derived key in a
private file, because it must send alerts while its CA key is locked. The derived key decrypts
nothing but these settings.
"""

import hashlib
from collections.abc import Callable, Iterable

import msgspec

from broker.common.errors import MeshError, StorageError
from broker.common.runtime.files import FILE_MODE, SHARED_FILE_MODE, write_atomic
from broker.common.runtime.paths import Paths
from broker.common.runtime.secret_file import read_private_file
from broker.common.settings import shared
from broker.server.authority.keys.vault import write_key_slot_secret
from broker.server.rules.pki import seal_format
from broker.wire.base import RedactedRepr
from broker.wire.journal.records.settings import SettingsShared, SettingValue
from broker.wire.monitoring.reporters import AlertTargetLoan

PURPOSE = "shared settings"
KEYS_MAX = 4
"""Enough for the CAs before, during and after a rollover."""
COPY_BYTES_MAX = 2_097_152


class Content(RedactedRepr, msgspec.Struct, frozen=True):
    """A feature's shared settings and files, both by `section.key`."""

    values: dict[str, SettingValue] = {}
    files: dict[str, bytes] = {}

    @property
    def is_empty(self) -> bool:
        return not self.values and not self.files

    def as_settings(self) -> shared.Values:
        """Return the values as processes read them, with a name in place of each file."""
        return self.values | {key: f"{shared.FILE_PREFIX}{key}" for key in self.files}


class LocalCopy(RedactedRepr, msgspec.Struct, frozen=True):
    """The encryption keys, newest first, and the content of each shared feature.

    A plain member has neither, but a reporter has the targets that were `lent` to it.
    """

    keys: tuple[bytes, ...] = ()
    features: dict[str, Content] = {}
    lent: AlertTargetLoan | None = None


def derive_key(mesh_id: str, wrapping_key: bytes) -> bytes:
    return seal_format.derive_hkdf_key(b"", mesh_id, PURPOSE, wrapping_key)


def compute_key_id(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()[:16]


def encrypt(
    feature: str, content: Content, key: bytes, mesh_id: str, entropy: Callable[[int], bytes]
) -> SettingsShared:
    """Return the journal record for a feature's secret settings."""
    box = seal_format.CASecretEncryptor(mesh_id, entropy, 0).encrypt(
        key, f"{PURPOSE} {feature}", msgspec.msgpack.encode(content)
    )
    return SettingsShared(feature, {}, compute_key_id(key), box.nonce, box.ciphertext)


def read_record(record: SettingsShared, keys: Iterable[bytes], mesh_id: str) -> Content | None:
    """Return a record's settings, or None if none of the keys decrypts them."""
    if not record.key_id:
        return Content(record.values)
    key = next((key for key in keys if compute_key_id(key) == record.key_id), None)
    if key is None or len(record.nonce) != seal_format.NONCE_BYTES:
        return None
    box = seal_format.EncryptedBlob(record.nonce, record.ciphertext)
    plaintext = seal_format.decrypt_blob(key, mesh_id, f"{PURPOSE} {record.feature}", box)
    try:
        return msgspec.msgpack.decode(plaintext or b"", type=Content)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None


def load(paths: Paths) -> LocalCopy:
    """Read the local copy. A missing or damaged one is derived again once the CA is unlocked."""
    try:
        raw = read_private_file(paths.shared_secrets, COPY_BYTES_MAX)
        return msgspec.msgpack.decode(raw, type=LocalCopy)
    except OSError, MeshError, msgspec.MsgspecError, UnicodeDecodeError:
        return LocalCopy()


def save(paths: Paths, copy: LocalCopy) -> None:
    """Write the local copy, or delete it if it is empty. Raises `StorageError`."""
    if copy != LocalCopy():
        write_key_slot_secret(paths.shared_secrets, msgspec.msgpack.encode(copy))
        return
    try:
        paths.shared_secrets.unlink(missing_ok=True)
    except OSError as error:
        raise StorageError(f"cannot delete {paths.shared_secrets}: {error.strerror}") from None


def publish(paths: Paths, copy: LocalCopy) -> bool:
    """Write the values for this node's processes, and return whether they changed.

    Raises:
        StorageError: The file cannot be written.
    """
    encoded = msgspec.json.encode({name: c.as_settings() for name, c in copy.features.items()})
    if msgspec.json.decode(encoded) == shared.read_file(paths.data):
        return False
    try:
        if copy.features:
            mode = SHARED_FILE_MODE if paths.separate_users else FILE_MODE
            write_atomic(paths.shared_settings, encoded, mode)
        else:
            paths.shared_settings.unlink()
    except OSError as error:
        raise StorageError(f"cannot write {paths.shared_settings}: {error.strerror}") from None
    return True

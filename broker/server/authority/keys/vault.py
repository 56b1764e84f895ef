"""The vault: a directory with the two CA certificates and the sealed keys, written atomically.

A new vault is written to `<directory>.new`, fsynced and renamed. A crash leaves either no vault or
a complete one, and the next attempt cleans up the staging directory. A replacement first moves the
old vault to `<directory>.old`; after a crash between the two renames, it is loaded from there. A
removal moves it to `<directory>.removed`, which is never loaded.

Only the node that created the CA has the root key here. A replacement carries it over, and a
vault that contains it is never deleted, only renamed to `<directory>.kept`. A different CA can
replace such a vault only after a rollover has stored an inactive copy.

Private keys are stored only in `keys.sealed`, which includes a digest of its content. File systems
do not detect a flipped bit, and a damaged slot must not look like a wrong passphrase.
"""

import contextlib
import errno
import hashlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common import errors, path_checks
from broker.common.runtime.files import (
    create_and_fsync_file,
    ensure_private_directory,
    fsync_directory,
    write_atomic,
)
from broker.common.runtime.secret_file import read_private_file
from broker.common.sentences import Command
from broker.server.rules.pki import authority
from broker.server.rules.pki.chain import check_is_ca, check_issued_by, parse_der_certificate
from broker.server.rules.pki.seal import CREDENTIAL_BYTES, SEAL_VERSION, SealedKeys
from broker.wire.base import Body
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct

ROOT_FILE = "root.pem"
ISSUING_FILE = "issuing.pem"
KEYS_FILE = "keys.sealed"
STAGED_SUFFIX = "new"
OLD_SUFFIX = "old"
REMOVED_SUFFIX = "removed"
KEPT_SUFFIX = "kept"
"""Suffixes of the vault's sibling directories; see the module docstring."""
INACTIVE_PREFIX = "aside-"
INACTIVE_PIN_DIGITS = 16
"""Suffix of an inactive CA's directory, and the number of pin digits that follow it."""
CERTIFICATE_MODE = 0o644
"""The certificates are public, and the enclosing directory has mode 0700."""
FILE_BYTES_MAX = 131_072


class StoredCA(msgspec.Struct, frozen=True):
    """The CA as stored in its key directory (the vault).

    `sealed` is unusable without a key slot's secret.
    """

    root: bytes
    issuing: bytes
    sealed: SealedKeys


class SealedKeysFile(Body, frozen=True):
    """The content of `keys.sealed`: a msgpack-encoded `SealedKeys` and its SHA-256 digest."""

    digest: bytes
    body: bytes


def create_ca_key_directory(
    directory: Path, created: authority.CreatedAuthority, sealed: SealedKeys
) -> None:
    """Write the key directory of a new CA. Raises the same errors as `install_ca_key_directory`."""
    install_ca_key_directory(directory, created.root, created.issuing, sealed)


def install_ca_key_directory(
    directory: Path,
    root_der: bytes,
    issuing_der: bytes,
    sealed: SealedKeys,
    *,
    replace: bool = False,
) -> None:
    """Write a CA key directory atomically and durably. The parent of `directory` must exist.

    With `replace`, an existing CA is replaced, but its root key is preserved. On any error the
    existing directory is left intact.

    Raises:
        MeshExistsError: A CA exists and `replace` is false, or it holds another CA's root key.
        LedgerDamagedError: The directory to replace is unreadable.
        StorageError: The write failed; it is safe to retry.
    """
    with _convert_os_errors_to_storage_errors(directory):
        _recover_interrupted_replace(directory)
        if replace:
            sealed = _carry_over_existing_root_key(directory, root_der, sealed)
        elif _is_nonempty_directory(directory):
            raise _build_ca_already_exists_error(directory)
        staged = _make_suffixed_directory_path(directory, STAGED_SUFFIX)
        _write_staging_directory(staged, root_der, issuing_der, sealed)
        if replace and _is_nonempty_directory(directory):
            old_path = _make_suffixed_directory_path(directory, OLD_SUFFIX)
            _remove_durably(old_path)
            directory.rename(old_path)
        _rename_into_place(staged, directory)
        _remove_durably(_make_suffixed_directory_path(directory, OLD_SUFFIX))


def remove_ca_key_directory(directory: Path, *, keep_root_key: bool = True) -> Path | None:
    """Remove the CA key directory, if there is one, and any directories left over from crashes.

    Returns:
        The path that it was moved to if it holds (or may hold) the root key, else None.

    Raises:
        StorageError: The write failed or `<directory>.kept` already exists; it is safe to retry.
        LedgerDamagedError: The directory is unreadable.
    """
    with _convert_os_errors_to_storage_errors(directory):
        _recover_interrupted_replace(directory)
        for suffix in (STAGED_SUFFIX, OLD_SUFFIX, REMOVED_SUFFIX):
            _remove_durably(_make_suffixed_directory_path(directory, suffix))
        if not _is_nonempty_directory(directory):
            return None
        kept = (
            _make_suffixed_directory_path(directory, KEPT_SUFFIX)
            if keep_root_key and _directory_may_contain_root_key(directory)
            else None
        )
        removed = _make_suffixed_directory_path(directory, REMOVED_SUFFIX)
        directory.rename(kept or removed)
        fsync_directory(directory.parent)
        _remove_durably(removed)
        return kept


def load_ca_key_directory(directory: Path) -> StoredCA | None:
    """Load the CA certificates and sealed keys in `directory`; None if this node has none.

    Raises:
        LedgerDamagedError: A file is missing, unreadable, damaged, inconsistent with the others, or
            accessible to other users.
    """
    path = _locate_ca_key_directory(directory)
    if not _is_nonempty_directory(path):
        return None
    root = _load_certificate(path / ROOT_FILE)
    issuing = _load_certificate(path / ISSUING_FILE)
    _check_is_ca_issued_by_root(path / ROOT_FILE, root, root)
    _check_is_ca_issued_by_root(path / ISSUING_FILE, issuing, root)
    return StoredCA(
        root=root.public_bytes(Encoding.DER),
        issuing=issuing.public_bytes(Encoding.DER),
        sealed=_load_sealed_keys(path / KEYS_FILE),
    )


def find_sealed_root_key(directory: Path, vault: StoredCA) -> SealedKeys | None:
    """Return the sealed keys that contain this CA's root key, or None if it is not on this node.

    If the node stopped being a key holder and was nominated again, they are in `<directory>.kept`.
    """
    if vault.sealed.root_key_copies:
        return vault.sealed
    try:
        preserved = load_ca_key_directory(_make_suffixed_directory_path(directory, KEPT_SUFFIX))
    except errors.LedgerDamagedError:
        return None
    has_root_key = (
        preserved is not None
        and preserved.root == vault.root
        and bool(preserved.sealed.root_key_copies)
    )
    return preserved.sealed if preserved is not None and has_root_key else None


def iter_siblings(directory: Path, mesh_id: str) -> Iterator[tuple[Path, StoredCA]]:
    """Yield a mesh's inactive and kept vaults, and those that an interrupted change left."""
    for path in sorted(directory.parent.glob(f"{directory.name}.*/{KEYS_FILE}")):
        try:
            stored = load_ca_key_directory(path.parent)
        except errors.LedgerDamagedError:
            continue  # it may be all that is left of a root key that was never shared
        if stored is not None and stored.sealed.mesh_id == mesh_id:
            yield path.parent, stored


def update(directory: Path, stored: StoredCA, sealed: SealedKeys) -> StoredCA:
    """Replace a vault's keys atomically, without carrying over any copy of the root key."""
    if sealed == stored.sealed:
        return stored
    with _convert_os_errors_to_storage_errors(directory):
        write_atomic(_locate_ca_key_directory(directory) / KEYS_FILE, _encode_sealed_keys(sealed))
    return StoredCA(stored.root, stored.issuing, sealed)


def write_key_slot_secret(path: Path, secret: bytes) -> None:
    """Durably write a slot secret with mode 0600, in a 0700 directory.

    Raises:
        StorageError: The write failed.
    """
    try:
        ensure_private_directory(path.parent)
        write_atomic(path, secret)
    except OSError as error:
        raise errors.StorageError(f"cannot write {path}: {error.strerror}") from None


def read_key_slot_secret(path: Path) -> bytes | None:
    """Return the credential slot's secret, or None if the file does not exist.

    Raises:
        LedgerDamagedError: The file is unreadable or has the wrong size, owner or permissions.
    """
    if not path_checks.exists(path):
        return None
    secret = _read_private_file(path)
    if len(secret) != CREDENTIAL_BYTES:
        raise errors.LedgerDamagedError(
            f"{path} is damaged: it has {len(secret)} bytes instead of {CREDENTIAL_BYTES}",
            hint=t"to unlock until the next restart: {Command('certmesh ca unlock')}; to replace "
            t"the credential: {Command('certmesh ca slot list')}, "
            t"{Command('certmesh ca slot remove ID')}, "
            t"{Command('certmesh ca slot add credential')}",
        )
    return secret


@contextlib.contextmanager
def _convert_os_errors_to_storage_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise errors.StorageError(
            f"cannot write {directory}: {error.strerror}", hint="free up disk space and try again"
        ) from None


def get_inactive_ca_directory(directory: Path, pin: str) -> Path:
    """Return the directory of an inactive CA; see `authority.keys.inactive_ca_keys`."""
    return _make_suffixed_directory_path(directory, f"{INACTIVE_PREFIX}{pin[:INACTIVE_PIN_DIGITS]}")


def _make_suffixed_directory_path(directory: Path, suffix: str) -> Path:
    return directory.with_name(f"{directory.name}.{suffix}")


def _locate_ca_key_directory(directory: Path) -> Path:
    """Return the CA key directory, which is `<directory>.old` after an interrupted replacement."""
    old_path = _make_suffixed_directory_path(directory, OLD_SUFFIX)
    return (
        old_path
        if not _is_nonempty_directory(directory) and _is_nonempty_directory(old_path)
        else directory
    )


def _recover_interrupted_replace(directory: Path) -> None:
    path = _locate_ca_key_directory(directory)
    if path != directory:
        path.rename(directory)
        fsync_directory(directory.parent)


def _rename_into_place(staged: Path, directory: Path) -> None:
    try:
        staged.rename(directory)
    except OSError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST):
            raise _build_ca_already_exists_error(directory) from None
        raise
    fsync_directory(directory.parent)


def _remove_durably(leftover: Path) -> None:
    # Make the deletion durable before any rename, so that an old vault cannot reappear after a
    # power failure.
    if path_checks.exists(leftover):
        shutil.rmtree(leftover)
        fsync_directory(leftover.parent)


def _carry_over_existing_root_key(
    directory: Path, root_der: bytes, sealed: SealedKeys
) -> SealedKeys:
    old = load_ca_key_directory(directory)
    if old is None or not old.sealed.root_key_copies:
        return sealed
    if old.root != root_der:
        inactive = load_ca_key_directory(
            get_inactive_ca_directory(directory, authority.compute_sha256_fingerprint(old.root))
        )
        if inactive is not None and inactive.root == old.root and inactive.sealed.root_key_copies:
            return sealed
        raise errors.MeshExistsError(
            f"cannot replace {directory}: it contains the root key of a different CA",
            hint="move it to a safe location first",
        )
    if sealed.root_key_copies:
        # The new vault's root key copies are more recent: a passphrase was added or removed.
        return sealed
    return msgspec.structs.replace(sealed, root=old.sealed.root, more_roots=old.sealed.more_roots)


def _directory_may_contain_root_key(directory: Path) -> bool:
    try:
        vault = load_ca_key_directory(directory)
    except errors.LedgerDamagedError:
        return True
    return vault is not None and bool(vault.sealed.root_key_copies)


def _is_nonempty_directory(directory: Path) -> bool:
    # An installer may have created an empty directory; rename replaces it.
    try:
        return any(directory.iterdir())
    except FileNotFoundError:
        return False
    except OSError as error:
        raise errors.LedgerDamagedError(f"cannot read {directory}: {error.strerror}") from None


def _build_ca_already_exists_error(directory: Path) -> errors.MeshExistsError:
    return errors.MeshExistsError(
        f"{directory} already contains a certificate authority; nothing was changed",
        hint=t"run `{Command('certmesh ca show')}` to see it",
    )


def _write_staging_directory(staged: Path, root: bytes, issuing: bytes, sealed: SealedKeys) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(staged)
    ensure_private_directory(staged)
    create_and_fsync_file(staged / ROOT_FILE, authority.der_to_pem(root).encode(), CERTIFICATE_MODE)
    create_and_fsync_file(
        staged / ISSUING_FILE, authority.der_to_pem(issuing).encode(), CERTIFICATE_MODE
    )
    create_and_fsync_file(staged / KEYS_FILE, _encode_sealed_keys(sealed))
    fsync_directory(staged)


def _encode_sealed_keys(sealed: SealedKeys) -> bytes:
    body = encode_untagged_struct(sealed)
    return encode_untagged_struct(SealedKeysFile(digest=hashlib.sha256(body).digest(), body=body))


def _load_certificate(path: Path) -> x509.Certificate:
    try:
        return parse_der_certificate(authority.pem_to_der(_read_public_file(path).decode("ascii")))
    except errors.MalformedMessageError, UnicodeDecodeError:
        raise _build_damaged_file_error(path, "expected exactly one PEM certificate") from None
    except ValueError as error:
        raise _build_damaged_file_error(path, str(error)) from None


def _check_is_ca_issued_by_root(
    path: Path, certificate: x509.Certificate, root: x509.Certificate
) -> None:
    try:
        check_is_ca(certificate)
        check_issued_by(certificate, root)
    except ValueError as error:
        raise _build_damaged_file_error(path, str(error)) from None


def _load_sealed_keys(path: Path) -> SealedKeys:
    content = _read_private_file(path)
    try:
        envelope = decode_untagged_struct(content, SealedKeysFile)
        sealed = decode_untagged_struct(envelope.body, SealedKeys)
    except errors.MeshError:
        raise _build_damaged_file_error(path, "its content cannot be decoded") from None
    if hashlib.sha256(envelope.body).digest() != envelope.digest:
        raise _build_damaged_file_error(path, "its checksum does not match")
    if sealed.version != SEAL_VERSION:
        raise errors.LedgerDamagedError(
            f"{path} has format version {sealed.version}, but this release supports version "
            f"{SEAL_VERSION}",
            hint="use the release that wrote it",
        )
    return sealed


def _read_private_file(path: Path) -> bytes:
    try:
        return read_private_file(path, FILE_BYTES_MAX)
    except FileNotFoundError as error:
        raise _build_damaged_file_error(path, str(error.strerror)) from None


def _read_public_file(path: Path) -> bytes:
    try:
        if path.stat().st_size > FILE_BYTES_MAX:
            raise _build_damaged_file_error(path, f"it is larger than {FILE_BYTES_MAX} bytes")
        return path.read_bytes()
    except OSError as error:
        raise _build_damaged_file_error(path, str(error.strerror)) from None


def _build_damaged_file_error(path: Path, reason: str) -> errors.LedgerDamagedError:
    return errors.LedgerDamagedError(f"{path} is damaged: {reason}", hint=errors.LOST_NODE_HINT)

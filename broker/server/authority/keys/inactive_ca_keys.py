"""Inactive CAs: the next CA of a rollover, or the previous one that it replaced.

Each is stored complete in its own directory, `<vault>.aside-<pin>`, so they cannot be confused. The
ledger determines which CA is active and this module follows it. Every step can be interrupted and
repeated: the active vault is first copied to its inactive directory and then replaced atomically.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from broker.common import path_checks
from broker.common.errors import ConflictError, LedgerDamagedError, StorageError
from broker.common.runtime.files import fsync_directory
from broker.common.sentences import Command
from broker.server.authority.keys.vault import (
    StoredCA,
    get_inactive_ca_directory,
    install_ca_key_directory,
    load_ca_key_directory,
)
from broker.server.ledger.rows import RolloverRow
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.seal_format import EncryptedBlob, SealedKeys
from broker.server.rules.pki.wrapping_keys import sync_key_slots_from_active_ca

TRASH_SUFFIX = "doomed"


def store_inactive_ca(directory: Path, vault: StoredCA) -> None:
    """Store an inactive CA next to the active vault `directory`, overwriting an existing copy.

    Raises:
        StorageError: The write failed; it is safe to retry.
        LedgerDamagedError: The existing copy is unreadable.
    """
    path = get_inactive_ca_directory(directory, compute_sha256_fingerprint(vault.root))
    install_ca_key_directory(path, vault.root, vault.issuing, vault.sealed, replace=True)


def load_inactive_ca(directory: Path, pin: str) -> StoredCA | None:
    """Return the inactive CA with this pin, or None.

    Raises:
        LedgerDamagedError: The vault exists but is unreadable.
    """
    vault = load_ca_key_directory(get_inactive_ca_directory(directory, pin))
    return vault if vault is not None and compute_sha256_fingerprint(vault.root) == pin else None


def replace_if_unchanged(directory: Path, before: StoredCA, after: StoredCA) -> None:
    """Update an inactive CA, without bringing back keys that were destroyed since it was read."""
    if load_inactive_ca(directory, compute_sha256_fingerprint(before.root)) == before:
        store_inactive_ca(directory, after)


def build_ca_from_legacy_rollover_row(row: RolloverRow, active: SealedKeys) -> StoredCA:
    """Build the next CA's key directory content from an old-format CA rollover record.

    Older certmesh versions stored the next CA's encrypted key in that journal record.
    """
    blob = EncryptedBlob(row.nonce, row.ciphertext)
    sealed = replace(active, issuing_key=blob, root=None, more_roots=())
    return StoredCA(row.root, row.issuing, sealed)


def activate_stored_ca(
    directory: Path,
    target: StoredCA,
    link: EncryptedBlob | None = None,
    rewrap: Callable[[SealedKeys], SealedKeys] | None = None,
) -> StoredCA:
    """Make `target` the active CA in `directory` and return it as stored.

    The unlock slots belong to this node and carry over. The outgoing CA, including its root key, is
    kept as an inactive vault until its certificates are no longer needed.

    Args:
        directory: The active vault's directory.
        target: The CA to activate.
        link: The outgoing CA's wrapping key, encrypted with that of `target`. None if the two are
            the same or the key is unavailable.
        rewrap: Makes the slots wrap the key of `target` directly. Requires an unlocked node.

    Raises:
        StorageError: The write failed. Either the old or the new vault is in place; it is safe to
            retry.
        LedgerDamagedError: The active vault is missing or unreadable.
    """
    active = load_ca_key_directory(directory)
    if active is None:
        raise LedgerDamagedError(
            f"the CA directory {directory} is missing",
            hint="restore it from a backup, or nominate this host again",
        )
    # Drop the existing link to the target: an old key must not be able to unlock the active CA.
    outgoing = replace(active.sealed, link=link, back=None)
    store_inactive_ca(directory, StoredCA(active.root, active.issuing, outgoing))
    keys = replace(
        sync_key_slots_from_active_ca(target.sealed, active.sealed), link=None, back=None
    )
    keys = rewrap(keys) if rewrap is not None else keys
    install_ca_key_directory(directory, target.root, target.issuing, keys, replace=True)
    return StoredCA(target.root, target.issuing, keys)


def delete_inactive_ca_and_keys(directory: Path, pin: str) -> None:
    """Delete an inactive CA and its keys, if it exists.

    Raises:
        StorageError: The deletion failed; it is safe to retry.
    """
    path = get_inactive_ca_directory(directory, pin)
    trash = path.with_name(f"{path.name}.{TRASH_SUFFIX}")
    try:
        if path_checks.exists(trash):
            shutil.rmtree(trash)
        if not path_checks.exists(path):
            return
        # Rename durably before deleting, so that a partly deleted directory is never mistaken for a
        # CA.
        path.rename(trash)
        fsync_directory(path.parent)
        shutil.rmtree(trash)
    except OSError as error:
        raise StorageError(f"cannot remove {path}: {error.strerror}") from None


def destroy_unneeded(directory: Path, is_spare: Callable[[StoredCA], bool]) -> None:
    """On a former key holder, delete every inactive CA that has no root key, or a spare one.

    Raises:
        StorageError: The deletion failed; it is safe to retry.
        LedgerDamagedError: A vault is unreadable; it was left in place.
    """
    for pin in list_fingerprint_prefixes(directory):
        vault = load_ca_key_directory(get_inactive_ca_directory(directory, pin))
        if vault is not None and (not vault.sealed.root_key_copies or is_spare(vault)):
            delete_inactive_ca_and_keys(directory, pin)


def require_slot_unused(directory: Path, slot_id: str) -> None:
    """Reject the removal of the only passphrase slot that unlocks an inactive CA's root key.

    Raises:
        ConflictError: The slot is the only such passphrase.
        LedgerDamagedError: A vault is unreadable.
    """
    for pin in list_fingerprint_prefixes(directory):
        vault = load_ca_key_directory(get_inactive_ca_directory(directory, pin))
        roots = vault.sealed.root_key_copies if vault is not None else ()
        passphrase_roots = [root for root in roots if root.is_passphrase_protected]
        if passphrase_roots and all(root.slot_id == slot_id for root in passphrase_roots):
            raise ConflictError(
                "this is the only passphrase slot that unlocks the root key of the inactive CA "
                f"{pin}",
                hint=t"first finish or abort the rollover, or wait until the old CA has retired: "
                t"{Command('certmesh ca rollover status')}",
            )


def remove_slot_from_inactive_cas(directory: Path, slot_id: str) -> None:
    """Remove a key slot from every inactive CA, before it is removed from the active CA.

    Raises:
        StorageError: The write failed; it is safe to retry.
        LedgerDamagedError: A CA key directory is unreadable.
    """
    for pin in list_fingerprint_prefixes(directory):
        vault = load_ca_key_directory(get_inactive_ca_directory(directory, pin))
        if vault is None or vault.sealed.find_slot(slot_id) is None:
            continue
        roots = tuple(root for root in vault.sealed.root_key_copies if root.slot_id != slot_id)
        sealed = replace(
            vault.sealed,
            slots=tuple(slot for slot in vault.sealed.slots if slot.slot_id != slot_id),
            root=roots[0] if roots else None,
            more_roots=roots[1:],
        )
        store_inactive_ca(directory, StoredCA(vault.root, vault.issuing, sealed))


def list_fingerprint_prefixes(directory: Path) -> tuple[str, ...]:
    """Return the root fingerprint prefixes of all inactive CAs stored on this node."""
    prefix = get_inactive_ca_directory(directory, "").name
    suffixes = (path.name.removeprefix(prefix) for path in directory.parent.glob(f"{prefix}*"))
    return tuple(sorted(name for name in suffixes if "." not in name))

"""Key slot secrets on this machine, each in a small 0600 file next to the CA key directory.

`credentials/ca-unlock` belongs to the credential slot; `totp-ID` and `peer-ID` belong to the slot
with that ID. `systemd-ID` is temporary: the operator encrypts it with `systemd-creds` and deletes
it, and at boot that secret is read only from `$CREDENTIALS_DIRECTORY`.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from broker.common.errors import LedgerDamagedError
from broker.common.runtime.files import fsync_directory
from broker.common.runtime.paths import Paths
from broker.common.runtime.secret_file import GROUP_READABLE_MASK, read_private_file
from broker.common.sentences import Command
from broker.server.authority.keys.vault import read_key_slot_secret, write_key_slot_secret
from broker.server.rules.pki.seal_format import CREDENTIAL_BYTES, KeySlot, SealedKeys

SYSTEMD_CREDENTIAL_NAME = "certmesh-ca"
"""The credential's name in the systemd unit: `LoadCredentialEncrypted=certmesh-ca`."""
SYSTEMD_DIRECTORY = "CREDENTIALS_DIRECTORY"

__all__ = [
    "SYSTEMD_CREDENTIAL_NAME",
    "SYSTEMD_DIRECTORY",
    "delete_slot_secret_file",
    "get_slot_secret_path",
    "read_local_key_slot_secrets",
    "read_slot_secret",
    "read_systemd_secret",
    "write_slot_secret",
]


def get_slot_secret_path(paths: Paths, slot: KeySlot) -> Path | None:
    """Return the path of a key slot's secret, or None if that kind of slot has no local file."""
    match slot.kind:
        case "credential":
            return paths.ca_unlock_secret_file
        case "systemd" | "totp" | "peer":
            return paths.ca_unlock_secret_file.with_name(f"{slot.kind}-{slot.slot_id}")
        case _:
            return None


def write_slot_secret(paths: Paths, slot: KeySlot, secret: bytes) -> Path | None:
    """Durably write a slot's secret (mode 0600, in a 0700 directory) and return the path.

    Raises:
        StorageError: The write failed.
    """
    path = get_slot_secret_path(paths, slot)
    if path is not None:
        write_key_slot_secret(path, secret)
    return path


def read_slot_secret(paths: Paths, slot: KeySlot) -> bytes:
    """Return the secret of a `totp` slot, or this node's key share of a `peer` slot.

    Raises:
        LedgerDamagedError: The file is missing or unreadable, or has the wrong size, permissions or
            owner.
    """
    path = get_slot_secret_path(paths, slot)
    assert path is not None, f"a slot of kind {slot.kind} has no file"
    try:
        return _require_secret_length(path, read_private_file(path, CREDENTIAL_BYTES + 1))
    except FileNotFoundError:
        raise LedgerDamagedError(
            f"cannot unlock the slot: {path} is missing",
            hint="unlock with the passphrase, then remove the slot and add it again",
        ) from None


def read_systemd_secret(environment: Mapping[str, str]) -> bytes | None:
    """Return the secret that systemd decrypted for this service, or None if there is none.

    Raises:
        LedgerDamagedError: The credential file exists but is invalid.
    """
    directory = environment.get(SYSTEMD_DIRECTORY, "")
    if not directory:
        return None
    path = Path(directory) / SYSTEMD_CREDENTIAL_NAME
    try:
        return _require_secret_length(
            path, read_private_file(path, CREDENTIAL_BYTES + 1, GROUP_READABLE_MASK)
        )
    except FileNotFoundError:
        return None


def read_local_key_slot_secrets(
    paths: Paths, sealed: SealedKeys, environment: Mapping[str, str]
) -> dict[str, bytes]:
    """Return the key slot secrets readable without an operator or a peer, by slot ID."""
    secrets: dict[str, bytes | None] = {}
    for slot in sealed.slots:
        with contextlib.suppress(LedgerDamagedError):
            match slot.kind:
                case "credential":
                    secrets[slot.slot_id] = read_key_slot_secret(paths.ca_unlock_secret_file)
                case "systemd":
                    secrets[slot.slot_id] = read_systemd_secret(environment)
                case "totp":
                    secrets[slot.slot_id] = read_slot_secret(paths, slot)
                case _:
                    continue
    return {slot_id: secret for slot_id, secret in secrets.items() if secret is not None}


def delete_slot_secret_file(paths: Paths, slot: KeySlot, sealed: SealedKeys) -> None:
    """Delete the secret file of a key slot after the slot was removed from `sealed`.

    Errors are ignored, because the file no longer unlocks anything.
    """
    path = get_slot_secret_path(paths, slot)
    if path is None or any(get_slot_secret_path(paths, other) == path for other in sealed.slots):
        return
    with contextlib.suppress(OSError):
        path.unlink()
        fsync_directory(path.parent)


def _require_secret_length(path: Path, secret: bytes) -> bytes:
    if len(secret) != CREDENTIAL_BYTES:
        raise LedgerDamagedError(
            f"{path} is damaged: expected {CREDENTIAL_BYTES} bytes",
            hint=t"unlock with the passphrase: {Command('certmesh ca unlock')}",
        )
    return secret

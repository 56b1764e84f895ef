"""`python -m broker seal-root-key SETTINGS`: encrypt the root key for all key holders.

This is a separate process, so that the running broker sees neither the key nor the recovery secret.
"""

import os
import sys
from pathlib import Path

import msgspec

from broker.common import errors
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.authority.keys.vault import StoredCA, find_sealed_root_key, load_ca_key_directory
from broker.server.cluster.backup.file import AUTHORITY
from broker.server.rules.pki import recovery_kit, seal, shared_root_key
from broker.server.rules.pki.seal_format import CASecretEncryptor
from broker.server.subcommands.cross_sign import require_ca_key_directory
from broker.server.subcommands.json_command import run_json_command
from broker.server.subcommands.restore import unpack_backup
from broker.wire.authority.root_key import SealRootKeyParams, SealRootKeyResult
from broker.wire.reasons import Reason


def run_seal_root_key_command(_settings: Settings, paths: Paths) -> int:
    """Read `SealRootKeyParams` from stdin and print a `SealRootKeyResult`."""

    def run() -> SealRootKeyResult:
        params = msgspec.json.decode(sys.stdin.buffer.read(), type=SealRootKeyParams)
        return SealRootKeyResult(seal_root_key(paths, params))

    return run_json_command(run)


def seal_root_key(paths: Paths, params: SealRootKeyParams) -> bytes:
    """Return the journal's copy of the root key, after checking that the kit opens it.

    Raises:
        NotFoundError: This node, or the backup, does not have the active CA's root key.
        BadPassphraseError: The kit or the passphrase is wrong.
    """
    vault = require_ca_key_directory(paths)
    secret = recovery_kit.parse_recovery_secret(params.kit)
    if params.backup:
        source = _find_in_backup(paths, Path(params.backup), vault, secret)
    else:
        source = _find_on_node(paths, vault)
    if params.passphrase and not (params.backup and source.has_kit_root_key):
        key = seal.decrypt_root_key(source, params.passphrase.encode())
    elif not source.has_kit_root_key:
        raise errors.BadPassphraseError(
            "only the passphrase opens this root key so far",
            hint="add --passphrase-file PATH",
            reason=Reason.ROOT_KEY_NEEDS_PASSPHRASE,
        )
    else:
        key = seal.decrypt_root_key_with_recovery_kit(source, secret)
    given = recovery_kit.derive_recovery_public_key(secret)
    for slot in vault.sealed.list_key_slots_of_kinds("recovery") if params.backup else ():
        if slot.recovery_key not in {"", given}:
            return _seal_for_later_kit(vault, key, slot.recovery_key, params.passphrase)
    return shared_root_key.encrypt_with_secret(vault.root, key, vault.sealed, secret, os.urandom)


def _seal_for_later_kit(vault: StoredCA, key: bytes, recovery_key: str, passphrase: str) -> bytes:
    if not passphrase:
        raise errors.BadPassphraseError(
            "the backup's recovery kit has been replaced, so the passphrase is needed too",
            hint="add --passphrase-file PATH",
            reason=Reason.ROOT_KEY_NEEDS_PASSPHRASE,
        )
    opened = seal.unlock_ca_keys_with_passphrase(vault.sealed, passphrase.encode())
    sealer = CASecretEncryptor(vault.sealed.mesh_id, os.urandom, 0)
    return shared_root_key.encrypt(vault.root, key, recovery_key, opened.wrapping_key, sealer)


def _find_on_node(paths: Paths, vault: StoredCA) -> seal.SealedKeys:
    sealed = find_sealed_root_key(paths.authority, vault)
    if sealed is None:
        raise errors.NotFoundError(
            "the root key is not on this machine",
            hint=t"run this on the node that `{Command('certmesh ca show')}` names, or add "
            t"--backup FILE with a backup of the node that created the CA",
        )
    return sealed


def _find_in_backup(paths: Paths, file: Path, vault: StoredCA, secret: bytes) -> seal.SealedKeys:
    with unpack_backup(paths, file, secret) as workdir:
        # In a backup from the middle of a rollover, today's CA is still an inactive one.
        for directory in sorted(workdir.glob(f"{AUTHORITY}*/")):
            stored = load_ca_key_directory(directory)
            if stored is not None and stored.root == vault.root and stored.sealed.root_key_copies:
                return stored.sealed
    raise errors.NotFoundError(
        "this backup does not have the root key of the active CA",
        hint="use a backup of the node that ran `init` or, after a rollover, `ca rollover start`",
    )

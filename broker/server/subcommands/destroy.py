"""`python -m broker destroy SETTINGS`: destroy the mesh's keys and keep its history.

First a final journal row records the destruction (except in a restored copy that never served,
whose mesh still exists elsewhere). Then the journal is moved to a history directory and every key
is overwritten and deleted. The membership file is moved last, so the command can be rerun after a
crash. Backups are left in place; they cannot be decrypted without the recovery kit.

Overwriting is best effort. On copy-on-write file systems and flash storage the old bytes may
survive for a while; the CA keys are then protected by never having been stored in plaintext.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from broker.common import errors, path_checks
from broker.common.clock import wall_clock_s
from broker.common.runtime.files import ensure_private_directory, fsync_directory, write_atomic
from broker.common.runtime.paths import Paths
from broker.common.runtime.zmq_curve_keys import get_curve_key_directory
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.cluster.backup import fresh_copy
from broker.server.cluster.backup.rehearsal import is_rehearsal_ledger
from broker.server.cluster.failover.post_restore import LOCAL_RESTORED
from broker.server.cluster.failover.role import LOCAL_ELECTION
from broker.server.cluster.failover.state import RestoreMarker
from broker.server.engine.core.lock import hold_broker_lock
from broker.server.engine.node.ledger_factory import require_sqlite_ledger_backend
from broker.server.engine.node.membership import read_membership
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import JournalRow
from broker.server.ledger.sqlite.pre_upgrade_backup import list_upgrade_backups
from broker.server.rules.failover_election.election import PRIMARY_PHASES
from broker.server.rules.failover_election.inputs import PersistedElectionState
from broker.server.rules.failover_election.phases import Phase
from broker.server.subcommands.create import UNFINISHED_PREFIX
from broker.server.subcommands.json_command import run_json_command
from broker.wire.cluster.backup import AUDIT_EXPORT_FILE, DestroyParams, DestroyResult
from broker.wire.codec import decode_journal_record, decode_untagged_struct
from broker.wire.journal.facts import MeshDestroyed
from broker.wire.node import Membership

PAGE_ROWS = 500
CHUNK_BYTES = 65_536
MESH_DESTROYED = "mesh.destroyed"


def run_destroy_mesh_command(settings: Settings, paths: Paths) -> int:
    """Read `DestroyParams` from stdin, destroy the mesh and print the `DestroyResult`."""

    def run() -> DestroyResult:
        params = msgspec.json.decode(sys.stdin.buffer.read(), type=DestroyParams)
        require_sqlite_ledger_backend(settings)
        with hold_broker_lock(paths.lock):
            return destroy_mesh(paths, params)

    return run_json_command(run)


def destroy_mesh(paths: Paths, params: DestroyParams) -> DestroyResult:
    """Destroy this node's mesh.

    Raises:
        NoMeshError: The node is not in a mesh.
        ConflictError: The mesh name does not match, or another node also holds the CA key.
        NotPrimaryError: This node is not the primary.
        StorageError: A file operation failed; it is safe to retry.
    """
    membership = read_membership(paths)
    if membership is None:
        raise errors.NoMeshError("this host is not in a mesh", hint="nothing was changed")
    if params.mesh_name != membership.mesh_name:
        raise errors.ConflictError(
            f"this host belongs to the mesh {membership.mesh_name}; nothing was changed",
            hint=f"to destroy it: --mesh {membership.mesh_name}",
        )
    try:
        history_dir = _choose_destroyed_mesh_archive_dir(paths, membership)
        rows = _record_destruction_and_move_ledger(paths, membership, params, history_dir)
        for path in _list_key_files(paths):
            _overwrite_with_random_bytes(path)
        _remove_key_directories(paths)
        paths.locations.unlink(missing_ok=True)
        paths.membership.rename(history_dir / paths.membership.name)
        fsync_directory(paths.data)
    except OSError as error:
        raise errors.StorageError(
            f"could not finish destroying the mesh: {error.strerror}", hint="run the command again"
        ) from None
    return DestroyResult(membership.mesh_id, membership.mesh_name, str(history_dir), rows)


def _choose_destroyed_mesh_archive_dir(paths: Paths, membership: Membership) -> Path:
    """Return the directory for the mesh's history, reusing that of an interrupted attempt."""
    earlier = sorted(paths.data.glob(f"destroyed-{membership.mesh_name}-*"))
    # The last match is not enough: the glob also matches meshes whose name starts with this one's.
    interrupted = [path for path in earlier if not path_checks.exists(path / paths.membership.name)]
    if interrupted:
        return interrupted[-1]
    timestamp = datetime.fromtimestamp(wall_clock_s(), UTC).strftime("%Y%m%dT%H%M%SZ")
    return paths.data / f"destroyed-{membership.mesh_name}-{timestamp}"


def _record_destruction_and_move_ledger(
    paths: Paths, membership: Membership, params: DestroyParams, history_dir: Path
) -> int:
    """Record the destruction, export the audit log and move the ledger to `history_dir`.

    Returns the number of journal entries.
    """
    moved_ledger = history_dir / paths.ledger.name
    if not path_checks.exists(paths.ledger):
        _move_journal_archive(paths, history_dir)
        with closing(Ledger.open(moved_ledger, node=membership.host)) as ledger:
            return ledger.head.sequence
    with closing(Ledger.open(paths.ledger, node=membership.host)) as ledger:
        last = ledger.list_audit_rows(-1, 1)
        if not _is_restored_but_never_served(ledger) and (
            not last or last[0].event != MESH_DESTROYED
        ):
            _require_primary_is_sole_key_holder(ledger, membership)
            ledger.begin()
            ledger.append(MeshDestroyed(membership.host), actor=params.operator, now=wall_clock_s())
            ledger.commit()
        rows = ledger.head.sequence
        ensure_private_directory(history_dir)
        write_atomic(history_dir / AUDIT_EXPORT_FILE, b"".join(_export_audit_log(ledger)))
    for copy in list_upgrade_backups(paths.ledger):
        copy.rename(history_dir / copy.name)
    paths.ledger.rename(moved_ledger)
    _move_journal_archive(paths, history_dir)
    fsync_directory(history_dir)
    fsync_directory(paths.data)
    return rows


def _move_journal_archive(paths: Paths, history_dir: Path) -> None:
    """Move the journal archive to `history_dir`, because the audit log is incomplete without it."""
    if path_checks.exists(paths.archive):
        paths.archive.rename(history_dir / paths.archive.name)


def _is_restored_but_never_served(ledger: Ledger) -> bool:
    """Return whether the ledger was restored from a backup and has not served since.

    In that case the mesh still exists on other nodes.
    """
    if is_rehearsal_ledger(ledger):
        return True
    raw = ledger.get_local_value(LOCAL_RESTORED)
    return raw is not None and not decode_untagged_struct(raw, RestoreMarker).settled


def _require_primary_is_sole_key_holder(ledger: Ledger, membership: Membership) -> None:
    """Require that this node is the primary and that no other node holds the CA key."""
    raw = ledger.get_local_value(LOCAL_ELECTION)
    phase = (
        Phase(decode_untagged_struct(raw, PersistedElectionState).phase) if raw else Phase.SERVING
    )
    if ledger.mesh() is None or phase not in PRIMARY_PHASES:
        raise errors.NotPrimaryError(
            f"{membership.host} is not the primary of {membership.mesh_name}; nothing was changed",
            hint=t"run this on the primary; to remove only this host, run: "
            t"{Command('certmesh leave')}",
        )
    others = [row.host for row in ledger.list_ca_key_holders() if row.host != membership.host]
    if others:
        raise errors.ConflictError(
            f"the CA key is also on {', '.join(others)}, which would take over; nothing was "
            "changed",
            hint=t"first: {Command(f'certmesh standby remove {others[0]}')}; or if the mesh has "
            t"revoked this host, run: {Command('certmesh leave')}",
        )


def _export_audit_log(ledger: Ledger) -> Iterator[bytes]:
    """Yield the journal as JSON lines that can be read without certmesh.

    A damaged archive does not block the destruction: a placeholder line reports the missing rows.
    """
    after = 0
    trimmed = ledger.get_archived_rows_watermark().sequence
    while True:
        try:
            rows = ledger.list_audit_rows(after, PAGE_ROWS)
        except errors.LedgerDamagedError as error:
            if after >= trimmed:
                raise
            yield msgspec.json.encode({"missing": error.detail}) + b"\n"
            after = trimmed
            continue
        if not rows:
            return
        for row in rows:
            yield _encode_audit_row(row) + b"\n"
        after = rows[-1].sequence


def _encode_audit_row(row: JournalRow) -> bytes:
    return msgspec.json.encode(
        {
            "sequence": row.sequence,
            "term": row.term,
            "at": row.at,
            "node": row.node,
            "actor": row.actor,
            "event": row.event,
            "fields": msgspec.to_builtins(decode_journal_record(row.payload)),
            "hash": row.hash.hex(),
        }
    )


def _list_key_files(paths: Paths) -> list[Path]:
    """Return every file that holds a key, whether encrypted or not."""
    return [
        path
        for directory in _list_key_directories(paths)
        for path in sorted(directory.rglob("*"))
        if path_checks.is_file(path) and not path_checks.is_symlink(path)
    ]


def _list_key_directories(paths: Paths) -> tuple[Path, ...]:
    """Return all directories that may hold keys, including those of interrupted creates."""
    vaults = (paths.authority, *sorted(paths.data.glob(f"{paths.authority.name}.*")))
    unfinished = sorted(paths.data.glob(f"{UNFINISHED_PREFIX}*"))
    keys = (paths.ca_unlock_secret_file.parent, paths.certificates, get_curve_key_directory(paths))
    offered = paths.data / fresh_copy.DIRECTORY
    return (*keys, *(path for path in (*vaults, *unfinished, offered) if path_checks.is_dir(path)))


def _overwrite_with_random_bytes(path: Path) -> None:
    """Overwrite a file in place with random bytes and fsync it."""
    remaining = path.stat().st_size
    with path.open("r+b", buffering=0) as file:
        while remaining > 0:
            remaining -= file.write(os.urandom(min(remaining, CHUNK_BYTES)))
        os.fsync(file.fileno())


def _remove_key_directories(paths: Paths) -> None:
    """Delete the key directories bottom-up, without following symlinks."""
    for directory in _list_key_directories(paths):
        for path in sorted(directory.rglob("*"), reverse=True):
            if path_checks.is_dir(path) and not path_checks.is_symlink(path):
                path.rmdir()
            else:
                path.unlink()
        if path_checks.is_dir(directory):
            directory.rmdir()
    paths.shared_settings.unlink(missing_ok=True)
    fsync_directory(paths.data)

"""Archive a node's state when it leaves a mesh, after deleting its private keys.

The leave marker is written first and `membership.json` is moved last. After a crash at any point,
the node is therefore either still a member or able to finish leaving.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from broker.common import path_checks
from broker.common.errors import ConflictError, MalformedMessageError, StorageError
from broker.common.runtime import locks
from broker.common.runtime.files import ensure_private_directory, fsync_directory, write_atomic
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.wire.json_files import decode_json
from broker.wire.node import Membership

LEDGER_BACKUP_GLOB = "ledger.db.v*"
"""Ledger backups made before an upgrade."""
INACTIVE_CA_GLOB = "ca.aside-*"
"""The previous or next CA during a rollover."""
PRIVATE_KEY_FILES = frozenset({"key.pem", "privkey.pem", "combined.pem"})
"""Files under `certs` that contain a private key."""
ARCHIVED_NAMES = (
    "ca",
    "certs",
    "ledger.db",
    "ledger.db-wal",
    "ledger.db-shm",
    "ledger.archive",
    "ledger.offline",
    "ticket.json",
    "ca.new",
    "ca.old",
    "ca.removed",
    "ca.kept",
    "credentials",
    "trust",
)


class LeaveInProgressMarker(msgspec.Struct, frozen=True):
    """Records a leave in progress: whether the CA was notified, and the archive directory."""

    told: bool
    place: str


def read_leave_marker(paths: Paths) -> LeaveInProgressMarker | None:
    """Return the marker of an interrupted leave, or None.

    A marker whose membership file is already archived is stale. Any current membership is a later
    one and must not be removed.
    """
    try:
        marker = decode_json(paths.leave_marker.read_bytes(), LeaveInProgressMarker)
    except OSError, MalformedMessageError:
        return None
    archived_membership = paths.data / marker.place / paths.membership.name
    return None if os.path.lexists(archived_membership) else marker


def find_completed_leave(paths: Paths) -> tuple[Membership, LeaveInProgressMarker, str] | None:
    """Return the membership, marker and archive path of the last completed leave.

    Return None if there was none, or if the node is in a mesh or still leaving one.
    """
    if os.path.lexists(paths.membership) or read_leave_marker(paths) is not None:
        return None
    for archive_dir in sorted(paths.data.glob("left-*"), reverse=True):
        with contextlib.suppress(OSError, MalformedMessageError):
            membership = decode_json((archive_dir / paths.membership.name).read_bytes(), Membership)
            return (
                membership,
                LeaveInProgressMarker(told=True, place=archive_dir.name),
                str(archive_dir),
            )
    return None


def write_leave_marker(paths: Paths, day: str, *, ca_notified: bool) -> LeaveInProgressMarker:
    """Write the leave marker durably. After this, the leave cannot be undone."""
    taken = {entry.name for entry in paths.data.glob(f"left-{day}*")}
    names = (f"left-{day}{suffix}" for suffix in ("", *(f"-{n}" for n in range(2, 1000))))
    marker = LeaveInProgressMarker(ca_notified, next(name for name in names if name not in taken))
    write_atomic(paths.leave_marker, msgspec.json.encode(marker))
    return marker


def delete_keys_and_archive_node_state(paths: Paths, marker: LeaveInProgressMarker) -> Path:
    """Delete the private keys, archive the remaining state, and return the archive directory.

    Raises:
        ConflictError: A broker is still running on this state.
        StorageError: An I/O error occurred. Running the command again resumes.
    """
    archive_dir = paths.data / marker.place
    try:
        with _hold_broker_lock(paths.lock):
            _delete_private_keys(paths.certificates)
            paths.shared_settings.unlink(missing_ok=True)
            paths.shared_secrets.unlink(missing_ok=True)
            if path_checks.exists(paths.authority):
                _delete_unlock_credentials(paths.ca_unlock_secret_file.parent)
            ensure_private_directory(archive_dir)
            matches = [*paths.data.glob(LEDGER_BACKUP_GLOB), *paths.data.glob(INACTIVE_CA_GLOB)]
            extra_names = (path.name for path in (*matches, paths.kept_backups))
            for name in (*ARCHIVED_NAMES, *extra_names, paths.membership.name):
                _move_durably(paths.data / name, archive_dir / name)
            paths.leave_marker.unlink(missing_ok=True)
            fsync_directory(paths.data)
    except OSError as error:
        raise StorageError(
            f"cannot archive the state in {paths.data}: {error}", hint="run the command again"
        ) from None
    return archive_dir


def _delete_private_keys(certificates: Path) -> None:
    # Skip symlinks: `live` and former host names only point to the same version directories.
    for directory, _, files in os.walk(certificates):
        for name in PRIVATE_KEY_FILES.intersection(files):
            (Path(directory) / name).unlink()
        fsync_directory(Path(directory))


def _delete_unlock_credentials(credentials: Path) -> None:
    """Delete the auto-unlock credentials. The passphrase and recovery kit still unlock the key."""
    for path in credentials.glob("*"):
        path.unlink()
    if path_checks.exists(credentials):
        fsync_directory(credentials)


def _move_durably(source: Path, target: Path) -> None:
    if os.path.lexists(source):
        source.rename(target)
        fsync_directory(target.parent)
        fsync_directory(source.parent)


@contextlib.contextmanager
def _hold_broker_lock(lock: Path) -> Iterator[None]:
    """Hold the broker's lock so that no broker starts while the state is being moved."""
    with locks.lock_file(lock, blocking=False) as acquired:
        if not acquired:
            raise ConflictError(
                "a broker is still running on this node",
                hint=t"stop it: {Command('certmesh down')}",
            )
        yield

"""Back up the ledger before a schema upgrade, and detect corrupt text in the file.

The backup is complete, synced and renamed before the upgrade's first statement. A failed or
interrupted upgrade is retried at every start, so an identical journal is not copied twice and only
the newest backups are kept. Otherwise a restart loop would fill the disk.

`sqlite3` reports invalid UTF-8 in a column as an `OperationalError` without a code, and invalid
UTF-8 in a schema name as a `UnicodeDecodeError`. Both mean that the file is corrupt.
"""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

from broker.common.clock import wall_clock_s
from broker.common.errors import StorageError
from broker.common.runtime.files import create_empty_file, fsync_path
from broker.server.ledger.journal import chain as journal

BACKUPS_MAX = 2
"""Backups to keep per schema version. Older ones hold a prefix of the same journal."""

DISK_FULL_HINT = "free up space for a copy of the ledger in {place}, then restart the node"


def backup_before_upgrade(path: Path, connection: sqlite3.Connection, version: int) -> Path:
    """Return a backup of the ledger at this schema version, creating it if needed.

    The name includes the version and the time, as in `ledger.db.v4-20300101T000000Z`.

    Raises:
        StorageError: The backup cannot be written. Nothing was changed.
        sqlite3.Error: The ledger cannot be read.
    """
    head = journal.read_head(connection)
    for copy in reversed(list_upgrade_backups(path, version)):
        with contextlib.suppress(sqlite3.Error), closing(_connect(copy, "ro")) as existing:
            if journal.read_head(existing) == head:
                return copy
    timestamp = datetime.fromtimestamp(wall_clock_s(), UTC).strftime("%Y%m%dT%H%M%SZ")
    copy = path.with_name(f"{path.name}.v{version}-{timestamp}")
    staged = path.with_name(f"{path.name}.v{version}.part")
    try:
        _write_ledger_backup_file(connection, staged)
        staged.rename(copy)
        fsync_path(path.parent)
    except (OSError, sqlite3.OperationalError) as error:
        with contextlib.suppress(OSError):
            staged.unlink(missing_ok=True)
        raise StorageError(
            f"cannot back up {path} before upgrading it from an older release: {error}; the "
            "ledger was not changed",
            hint=DISK_FULL_HINT.format(place=path.parent),
        ) from error
    _prune_backups(path, version, copy)
    return copy


def list_upgrade_backups(path: Path, version: int | None = None) -> tuple[Path, ...]:
    """Return the ledger's pre-upgrade backups, oldest first, optionally for one version."""
    pattern = f"{path.name}.v{'*' if version is None else version}-*"
    return tuple(sorted(path.parent.glob(pattern)))


def _write_ledger_backup_file(connection: sqlite3.Connection, staged: Path) -> None:
    staged.unlink(missing_ok=True)
    create_empty_file(staged)
    with closing(_connect(staged, "rw")) as target:
        connection.backup(target)
        # Leave no WAL file that could be forgotten when the backup is moved.
        target.execute("PRAGMA journal_mode = DELETE")
    fsync_path(staged)


def _connect(path: Path, mode: str) -> sqlite3.Connection:
    uri = f"file:{quote(os.fsencode(path))}?mode={mode}"
    return sqlite3.connect(uri, uri=True, isolation_level=None)


def _prune_backups(path: Path, version: int, newest: Path) -> None:
    # The clock may have jumped back, so never delete the backup that was just created.
    others = [copy for copy in list_upgrade_backups(path, version) if copy != newest]
    for old in others[: 1 - BACKUPS_MAX]:
        with contextlib.suppress(OSError):
            old.unlink()


@contextmanager
def treat_invalid_utf8_as_corruption() -> Iterator[None]:
    """Convert errors caused by invalid UTF-8 into a `DatabaseError` with `SQLITE_CORRUPT`."""
    try:
        yield
    except (UnicodeDecodeError, sqlite3.OperationalError) as error:
        translated = convert_utf8_error_to_corruption(error)
        if translated is error:
            raise
        raise translated from error


def convert_utf8_error_to_corruption(error: Exception) -> Exception:
    """Return a corruption error if `error` was caused by invalid UTF-8, or else `error`."""
    if isinstance(error, UnicodeDecodeError):
        return _make_invalid_utf8_error(error.reason)
    is_ordinary = hasattr(error, "sqlite_errorcode") or not isinstance(
        error, sqlite3.OperationalError
    )
    return (
        error
        if is_ordinary or "UTF-8" not in str(error)
        else _make_invalid_utf8_error(ascii(str(error)))
    )


def _make_invalid_utf8_error(reason: str) -> sqlite3.DatabaseError:
    damage = sqlite3.DatabaseError(f"invalid UTF-8 text: {reason}")
    damage.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
    return damage

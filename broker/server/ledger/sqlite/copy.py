"""Read or copy a SQLite ledger without changing it, even while the broker is writing to it."""

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from broker.common import path_checks
from broker.common.errors import LedgerDamagedError, NoMeshError, StorageError
from broker.common.runtime.files import create_empty_file
from broker.common.sentences import Command

SPARE_BYTES = 16 * 1024 * 1024
"""Space that must remain free after the copy, for journal growth and other writers."""


BUSY_TIMEOUT_S = 5.0


def copy_ledger(live: Path, copy: Path) -> int:
    """Copy the last committed state of a ledger, and return the copy's size in bytes.

    The live file is opened read-only: a plain file copy could be torn, and a writable connection
    would checkpoint the WAL. If there is no WAL there is no writer, and the file is opened as
    immutable so that no WAL is created.

    Raises:
        NoMeshError: The ledger does not exist.
        StorageError: There is not enough free space, or the write failed.
        LedgerDamagedError: The file is not a readable database.
    """
    if not path_checks.exists(live):
        raise NoMeshError(f"{live} is missing", hint=Command("certmesh status"))
    size = sum(
        path.stat().st_size
        for path in (live, append_suffix(live, "-wal"))
        if path_checks.exists(path)
    )
    require_space_for_copy(size, shutil.disk_usage(copy.parent).free, copy.parent)
    create_empty_file(copy)
    try:
        with (
            closing(_open_read_only(live)) as source,
            closing(_open_sqlite_connection(copy, "mode=rw")) as target,
        ):
            source.backup(target)
    except sqlite3.OperationalError as error:
        raise StorageError(f"cannot copy {live}: {error}") from None
    except sqlite3.DatabaseError as error:
        raise LedgerDamagedError(f"cannot copy {live}: {error}") from None
    return copy.stat().st_size


def read_local_value(ledger: Path, key: str) -> bytes:
    """Return a node-local value from a ledger of any schema version, or b"" if it has none.

    Raises:
        LedgerDamagedError: The file is not a readable ledger.
    """
    try:
        with closing(_open_read_only(ledger)) as source:
            row = source.execute("SELECT value FROM local WHERE key = ?", (key,)).fetchone()
    except (sqlite3.Error, OSError) as error:
        raise LedgerDamagedError(f"cannot read {ledger}: {error}") from None
    return b"" if row is None else bytes(row[0])


def _open_read_only(ledger: Path) -> sqlite3.Connection:
    has_wal = path_checks.exists(append_suffix(ledger, "-wal"))
    return _open_sqlite_connection(ledger, "mode=ro" if has_wal else "mode=ro&immutable=1")


def append_suffix(path: Path, suffix: str) -> Path:
    """Return the path with a suffix such as `-wal` appended to its name."""
    return path.with_name(f"{path.name}{suffix}")


def require_space_for_copy(needed: int, free: int, directory: Path) -> None:
    """Raise `StorageError` unless the copy fits with `SPARE_BYTES` left for the broker."""
    needed += SPARE_BYTES
    if free < needed:
        raise StorageError(
            f"{directory} has {free >> 20} MiB free, but the copy needs {needed >> 20} MiB",
            hint="free up space, or set TMPDIR to a directory with more space",
        )


def _open_sqlite_connection(path: Path, uri_options: str) -> sqlite3.Connection:
    return sqlite3.connect(
        f"file:{quote(os.fsencode(path))}?{uri_options}", uri=True, timeout=BUSY_TIMEOUT_S
    )

"""Create, open and verify the SQLite ledger file.

A new ledger is written under a temporary name and then renamed, so an existing ledger always has
tables. A file without them, even an empty one, is treated as damaged.
"""

import os
import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

from broker.common import path_checks
from broker.common.errors import LOST_NODE_HINT, LedgerDamagedError, MeshError, StorageError
from broker.common.runtime.files import create_empty_file, fsync_path
from broker.server.ledger import schema
from broker.server.ledger.journal.chain import ChainVerificationResult, has_row, verify_hash_chain
from broker.server.ledger.local import incarnation
from broker.server.ledger.rows import JournalHead
from broker.server.ledger.sqlite import pre_upgrade_backup
from broker.server.ledger.sqlite.archive import SQLiteJournalArchive

SQLITE_MIN_VERSION = (3, 37, 0)
"""First release with STRICT tables."""

BUSY_TIMEOUT_S = 1.0
CACHE_KIB = 8192
"""Holds all pages that one transaction dirties, so none spill before the commit."""


def open_and_verify_ledger_file(path: Path, known: JournalHead | None = None) -> sqlite3.Connection:
    """Open and verify the ledger at `path`, creating it if it does not exist.

    Args:
        path: The database file.
        known: A head of this file that was verified since the machine booted. Earlier rows are not
            verified again.

    Raises:
        LedgerDamagedError: The file is corrupt, modified, not a ledger or from a newer release.
        StorageError: The disk is full or another process has locked the file.
    """
    if sqlite3.sqlite_version_info < SQLITE_MIN_VERSION:
        raise StorageError(
            f"SQLite {sqlite3.sqlite_version} is too old for {path}",
            hint="use a Python build with SQLite 3.37 or newer",
        )
    if not os.path.lexists(path):
        create_empty_ledger_file(path)
    try:
        connection = connect(path)
    except sqlite3.Error as error:
        raise translate_open_error(path, error) from error
    try:
        with pre_upgrade_backup.treat_invalid_utf8_as_corruption():
            _migrate_and_verify(path, connection, known)
    except MeshError:
        connection.close()
        raise
    except sqlite3.Error as error:
        connection.close()
        raise translate_open_error(path, error) from error
    return connection


def assign_new_incarnation_id(path: Path) -> None:
    """Give a copied ledger a new incarnation ID, to distinguish its rows from the original's.

    Raises:
        StorageError: The write failed.
    """
    try:
        with closing(connect(path)) as connection:
            connection.execute("PRAGMA synchronous = FULL")
            connection.execute(
                "UPDATE local SET value = ? WHERE key = ?",
                (secrets.token_hex(8).encode(), incarnation.INCARNATION_KEY),
            )
    except sqlite3.Error as error:
        raise StorageError(f"{path}: {error}") from error


def verify_ledger_file_hash_chain(path: Path) -> ChainVerificationResult:
    """Verify the whole hash chain of the ledger at `path`, including its archive.

    Raises:
        LedgerDamagedError: The file is not a ledger.
    """
    with read_snapshot(path) as connection:
        return verify_hash_chain(connection, None, SQLiteJournalArchive(path))


@contextmanager
def read_snapshot(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a read-only snapshot of the committed ledger. Safe while the broker is running.

    Raises:
        LedgerDamagedError: The file is not a ledger.
    """
    try:
        with (
            pre_upgrade_backup.treat_invalid_utf8_as_corruption(),
            closing(connect(path)) as connection,
        ):
            connection.execute("PRAGMA query_only = ON")
            connection.execute("BEGIN")
            yield connection
    except sqlite3.Error as error:
        raise translate_open_error(path, error) from error


def connect(path: Path) -> sqlite3.Connection:
    """Connect to an existing file without verifying it.

    Never creates the file. Any thread may use the connection, but only one at a time.
    """
    return sqlite3.connect(
        f"file:{quote(os.fsencode(path))}?mode=rw",
        uri=True,
        timeout=BUSY_TIMEOUT_S,
        isolation_level=None,
        cached_statements=256,
        check_same_thread=False,
    )


def configure(path: Path, connection: sqlite3.Connection) -> None:
    """Set the pragmas that durability and integrity depend on.

    In power loss tests, WAL with `synchronous=FULL` lost no acknowledged commit, while NORMAL lost
    the most recent ones.
    """
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("PRAGMA trusted_schema = OFF")
    connection.execute("PRAGMA temp_store = MEMORY")
    connection.execute(f"PRAGMA cache_size = -{CACHE_KIB:d}")
    (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
    if mode != "wal":
        raise StorageError(
            f"the file system of {path} does not support a write-ahead log (journal mode {mode})",
            hint="put node.data_dir on a local disk",
        )


def translate_open_error(path: Path, error: sqlite3.Error) -> MeshError:
    """Classify a failure to open the ledger as a storage error or as damage."""
    if get_sqlite_primary_result_code(error) in {
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_READONLY,
    }:
        return StorageError(
            f"{path}: {error}",
            hint="free up disk space, or stop the other process that uses the file",
        )
    if get_sqlite_primary_result_code(error) == sqlite3.SQLITE_IOERR or (
        get_sqlite_primary_result_code(error) == sqlite3.SQLITE_CANTOPEN
        and path_checks.is_file(path)
    ):
        # The content may be intact, so the hint must not suggest restoring an older copy.
        return StorageError(f"{path}: {error}", hint=f"check the disk that holds {path.parent}")
    return LedgerDamagedError(f"{path} cannot be read as a ledger: {error}", hint=LOST_NODE_HINT)


def get_sqlite_primary_result_code(error: Exception) -> int:
    """Return SQLite's primary result code of `error`, 0 when it has none."""
    return int(getattr(error, "sqlite_errorcode", 0)) & 0xFF


def _migrate_and_verify(
    path: Path, connection: sqlite3.Connection, known: JournalHead | None
) -> None:
    _check_file_format(path, connection)
    configure(path, connection)
    if (version := schema.read_schema_version(connection)) < len(schema.MIGRATIONS):
        pre_upgrade_backup.backup_before_upgrade(path, connection, version)
        schema.migrate(connection)
    incarnation.read_term(connection)
    if known is None or not has_row(connection, known):
        (result,) = connection.execute("PRAGMA quick_check(1)").fetchone()
        if result != "ok":
            raise LedgerDamagedError(f"{path} is damaged: {result}", hint=LOST_NODE_HINT)
    verdict = verify_hash_chain(connection, known)
    if verdict.first_bad is not None:
        raise LedgerDamagedError(
            f"{path}: the journal is broken at row {verdict.first_bad}: {verdict.detail}",
            hint=LOST_NODE_HINT,
        )


def _check_file_format(path: Path, connection: sqlite3.Connection) -> None:
    """Reject a foreign or newer database before anything is written to it."""
    (application_id,) = connection.execute("PRAGMA application_id").fetchone()
    version = schema.read_schema_version(connection)
    if application_id != schema.APPLICATION_ID or version == 0:
        raise LedgerDamagedError(f"{path} is not a ledger made by certmesh", hint=LOST_NODE_HINT)
    if version > len(schema.MIGRATIONS):
        raise LedgerDamagedError(
            f"{path} was written by a newer release (ledger version {version}; this release "
            f"supports {len(schema.MIGRATIONS)}); nothing was changed",
            hint=_make_newer_schema_hint(path),
        )


def _make_newer_schema_hint(path: Path) -> str:
    hint = "reinstall the newer release"
    if not (backups := pre_upgrade_backup.list_upgrade_backups(path)):
        return hint
    return f"{hint}; the pre-upgrade copy {backups[-1]} lacks all changes made since the upgrade"


def create_empty_ledger_file(path: Path) -> None:
    """Atomically and durably create an empty ledger at `path`.

    Raises:
        LedgerDamagedError: The write-ahead log of a lost ledger exists at this path.
        StorageError: The file cannot be created.
    """
    wal = path.with_name(path.name + "-wal")
    if path_checks.exists(wal) and wal.stat().st_size:
        raise LedgerDamagedError(
            f"{path} is missing, but its write-ahead log {wal} exists", hint=LOST_NODE_HINT
        )
    try:
        _create_atomically(path, path.with_name(path.name + ".new"))
    except (sqlite3.Error, OSError) as error:
        raise StorageError(
            f"cannot create {path}: {error}",
            hint=f"free up space in {path.parent}, or make it writable for this user",
        ) from error


def _create_atomically(path: Path, staged: Path) -> None:
    staged.unlink(missing_ok=True)
    create_empty_file(staged)
    with closing(connect(staged)) as connection:
        connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID:d}")
        schema.migrate(connection)
        incarnation.init_journal_head(connection)
        incarnation.init_ledger_copy_id_and_term(connection)
    fsync_path(staged)
    staged.rename(path)
    fsync_path(path.parent)

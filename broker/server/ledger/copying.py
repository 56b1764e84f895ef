"""Copy a ledger between databases of any backend, and verify the copy.

Tables are copied in pages in key order, which bounds memory use and gives both sides the same
digest. Projections are copied and compared row by row, not rebuilt.
"""

import hashlib
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from broker.common.errors import LedgerDamagedError, StorageError
from broker.common.runtime.files import fsync_path
from broker.server.ledger.backend import Connection
from broker.server.ledger.journal.chain import verify_hash_chain
from broker.server.ledger.local.incarnation import read_term
from broker.server.ledger.schema import migrate
from broker.server.ledger.sql_common import replace_nul_characters
from broker.server.ledger.sqlite import file
from broker.server.ledger.tables import PROJECTION_TABLES

PAGE_ROWS = 1000
LOCAL_TABLES = ("local", "requests", "presence", "archive", "troubles", "notices")
"""Node-local tables, which are not derived from the journal."""

TABLES = ("journal", "head", *PROJECTION_TABLES, *LOCAL_TABLES)
"""All ledger tables, in foreign key order."""

_encode = msgspec.msgpack.Encoder().encode


class CopySummary(msgspec.Struct, frozen=True):
    """Summary of a verified copy."""

    rows: int
    head_hash: str
    tables: int


def copy_ledger_to_sqlite_file(source: Connection, path: Path) -> CopySummary:
    """Atomically copy the ledger into a new SQLite file.

    Raises:
        LedgerDamagedError: The copy differs from the source. No file is created.
        StorageError: The file cannot be written.
    """
    staged = path.with_name(f"{path.name}.moving")
    _remove_temporary_sqlite_files(staged)
    file.create_empty_ledger_file(staged)
    try:
        with closing(file.connect(staged)) as target:
            target.execute("BEGIN IMMEDIATE")
            replace_all_tables_from_source(source, target)
            target.execute("COMMIT")
            copied = verify_copy(source, target)
            # Leave no WAL file that could be forgotten when the ledger is moved.
            target.execute("PRAGMA journal_mode = DELETE")
        fsync_path(staged)
        staged.rename(path)
        fsync_path(path.parent)
    except (sqlite3.Error, OSError) as error:
        _remove_temporary_sqlite_files(staged)
        raise StorageError(f"cannot write {path}: {error}") from error
    except BaseException:
        _remove_temporary_sqlite_files(staged)
        raise
    return copied


def copy_ledger_to_postgres(source: Connection, target: Connection) -> CopySummary:
    """Atomically copy the ledger into an empty PostgreSQL ledger.

    The copy keeps the source's term, and its leader lease has no holder.

    Raises:
        LedgerDamagedError: The copy differs from the source and was rolled back.
    """
    target.execute("BEGIN")
    try:
        replace_all_tables_from_source(source, target)
        copied = verify_copy(source, target)
        target.execute("UPDATE lease SET term = ?, holder = ''", (read_term(target),))
        target.execute("COMMIT")
    except BaseException:
        if target.in_transaction:
            target.execute("ROLLBACK")
        raise
    return copied


def _remove_temporary_sqlite_files(staged: Path) -> None:
    for suffix in ("", "-wal", "-shm", "-journal", ".new"):
        staged.with_name(staged.name + suffix).unlink(missing_ok=True)


def replace_all_tables_from_source(source: Connection, target: Connection) -> None:
    """Replace the contents of the existing tables of `target`, within its open transaction."""
    for table in reversed(TABLES):
        if table != "journal":  # append-only; the caller has checked that it is empty
            target.execute(f"DELETE FROM {table}")  # noqa: S608 (constant table names)
    for table in TABLES:
        for page in _iter_table_row_batches(source, table):
            placeholders = ", ".join("?" * len(page[0]))
            target.executemany(f"INSERT INTO {table} VALUES ({placeholders})", page)  # noqa: S608 (constant table names)


def verify_copy(source: Connection, target: Connection) -> CopySummary:
    """Verify the target's hash chain and check that every table matches the source.

    Raises:
        LedgerDamagedError: A table differs or the chain is broken.
    """
    verdict = verify_hash_chain(target)
    if verdict.first_bad is not None:
        raise LedgerDamagedError(f"the copied journal is broken at row {verdict.first_bad}")
    differing = [
        table
        for table in TABLES
        if _count_rows(source, table) != _count_rows(target, table)
        or compute_table_digest(source, table) != compute_table_digest(target, table)
    ]
    if differing:
        raise LedgerDamagedError(
            f"the copy differs from the source in these tables: {', '.join(differing)}"
        )
    return CopySummary(verdict.rows, verdict.head_hash.hex(), len(TABLES))


def compute_table_digest(connection: Connection, table: str) -> bytes:
    """Return the SHA-256 of a table's rows in key order."""
    hasher = hashlib.sha256()
    for page in _iter_table_row_batches(connection, table):
        for row in page:
            hasher.update(_encode([replace_nul_characters(value) for value in row]))
    return hasher.digest()


def _count_rows(connection: Connection, table: str) -> int:
    """Count without paging, because a row that paging skips is missing from both digests."""
    return int(connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0])  # noqa: S608 (constant names)


@cache
def _read_primary_keys() -> dict[str, dict[str, int]]:
    """Return each table's key columns, in key order, with their positions in a row."""
    columns = "SELECT name, cid FROM pragma_table_info(?) WHERE pk > 0 ORDER BY pk"
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as empty:
        migrate(empty)
        return {table: dict(empty.execute(columns, (table,))) for table in TABLES}


def _iter_table_row_batches(connection: Connection, table: str) -> Iterator[list[tuple[Any, ...]]]:
    """Yield a table's rows in pages, in primary key order."""
    columns = _read_primary_keys()[table]
    key = ", ".join(columns)
    placeholders = ", ".join("?" * len(columns))
    order = f"ORDER BY {key} LIMIT {PAGE_ROWS}"
    page = connection.execute(f"SELECT * FROM {table} {order}").fetchall()  # noqa: S608 (constant names)
    next_page = f"SELECT * FROM {table} WHERE ({key}) > ({placeholders}) {order}"  # noqa: S608 (constant names)
    while page:
        yield page
        last_key = tuple(page[-1][position] for position in columns.values())
        page = connection.execute(next_page, last_key).fetchall()

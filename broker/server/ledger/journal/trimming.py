"""Trim the journal: write old rows to the archive durably, then delete them.

A row is deleted only after it has been archived and read back, and the remaining rows have been
shown to yield the same projections. A crash in between leaves rows in both places, which is
harmless. The deletion and the watermark update are one transaction.

Old rows that the projections or the merge rules need are retained (see
`ledger.journal.superseded_rows`), so rebuilding, forking and merging normally work without the
archive.
"""

import hashlib
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

import msgspec

from broker.common.errors import LedgerDamagedError
from broker.common.units import UnixSeconds
from broker.server.ledger.backend import Connection, JournalArchive
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.journal import trim_watermark
from broker.server.ledger.journal.superseded_rows import find_superseded_rows
from broker.server.ledger.projections import projection
from broker.server.ledger.rows import JournalHead, JournalRow
from broker.server.ledger.sql_common import JournalRowContext
from broker.server.ledger.sqlite.archive import SEGMENT_ROWS, SQLiteJournalArchive
from broker.server.ledger.tables import PROJECTION_TABLES, recreate_derived_tables
from broker.wire.codec import decode_journal_record

KEEP_NEWEST_ROWS = 1000
"""The newest rows are never archived, because other nodes are likely to request them."""
ROWS_MAX = 4096
"""Rows deleted per transaction, which takes tens of milliseconds."""
RETAINED_PER_ARCHIVED_ROW = 16
"""Archive at least one row per this many retained rows, which every run must replay."""

_COUNT_RETAINED = "SELECT count(*) FROM journal WHERE sequence <= ?"
_SELECT_UNTIL = journal.SELECT + " WHERE sequence <= ? ORDER BY sequence"
_SELECT_RANGE = journal.SELECT + " WHERE sequence > ? AND sequence <= ? ORDER BY sequence LIMIT ?"
_HASH = "SELECT hash FROM journal WHERE sequence = ?"
_SELECT_SEQUENCES = "SELECT sequence FROM journal WHERE sequence <= ?"
_DELETE = "DELETE FROM journal WHERE sequence = ?"
_GUARD = "journal_keeps_its_rows"
_TRIGGER = "SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND name = ?"


class ArchivedRange(msgspec.Struct, frozen=True):
    """Rows after `after` and up to `until` that were archived.

    `outdated` lists the rows to delete, `hash` is the hash of row `until`, and `stayed` is the
    digest of the retained rows.
    """

    after: int
    until: int
    hash: bytes
    stayed: bytes
    outdated: tuple[int, ...]


def archive_old_rows(
    connection: Connection, archive: SQLiteJournalArchive, before: UnixSeconds
) -> ArchivedRange | None:
    """Archive rows older than `before`, and return the range, or None if there are too few.

    Reads a snapshot of the ledger and does not modify it.

    Raises:
        LedgerDamagedError: The archive is corrupt, or trimming would change the projections.
        StorageError: The archive cannot be written.
    """
    after = trim_watermark.read_watermark(connection).sequence
    rows = _select_archivable_rows(connection, after, before)
    if not rows:
        return None
    archive.append(rows)
    last = rows[-1]
    if [row.hash for row in archive.rows(after, last.sequence)] != [row.hash for row in rows]:
        raise LedgerDamagedError(
            f"the rows read back from {archive.path} differ from those written"
        )
    old = (connection, last.sequence)
    outdated = frozenset(
        find_superseded_rows((row.sequence, row.at, row.payload) for row in _iter_rows_until(*old))
    )
    if _replay_and_hash_derived_tables(_iter_rows_until(*old)) != _replay_and_hash_derived_tables(
        row for row in _iter_rows_until(*old) if row.sequence not in outdated
    ):
        raise LedgerDamagedError(
            f"trimming rows up to {last.sequence} would change the projection tables",
            hint="nothing was removed; please report this as a certmesh bug",
        )
    retained_digest = trim_watermark.digest_row_hashes(
        [row.hash for row in _iter_rows_until(*old) if row.sequence not in outdated]
    )
    return ArchivedRange(after, last.sequence, last.hash, retained_digest, tuple(sorted(outdated)))


def _select_archivable_rows(
    connection: Connection, after: int, before: UnixSeconds
) -> list[JournalRow]:
    """Return the rows after `after` that can be archived, or none if there are too few."""
    last = journal.read_head(connection).sequence - KEEP_NEWEST_ROWS
    (retained,) = connection.execute(_COUNT_RETAINED, (after,)).fetchone()
    minimum = max(SEGMENT_ROWS, retained // RETAINED_PER_ARCHIVED_ROW)
    cursor = connection.execute(_SELECT_RANGE, (after, last, max(ROWS_MAX, minimum)))
    rows = [JournalRow(*line) for line in cursor]
    # Any row before an old row counts as old, regardless of its own timestamp.
    while rows and rows[-1].at >= before:
        rows.pop()
    return rows if len(rows) >= minimum else []


def _iter_rows_until(connection: Connection, until: int) -> Iterator[JournalRow]:
    return (JournalRow(*line) for line in connection.execute(_SELECT_UNTIL, (until,)))


def delete_archived_rows(connection: Connection, archived: ArchivedRange) -> bool:
    """Delete archived rows in the caller's transaction. Return False if the journal changed."""
    row = connection.execute(_HASH, (archived.until,)).fetchone()
    is_present = row is not None and row[0] == archived.hash
    if not is_present or trim_watermark.read_watermark(connection).sequence != archived.after:
        return False
    with allow_journal_deletes(connection):
        connection.executemany(_DELETE, [(sequence,) for sequence in archived.outdated])
    trim_watermark.write_watermark(
        connection, trim_watermark.TrimWatermark(archived.until, archived.hash, archived.stayed)
    )
    return True


def restore_from_archive(
    connection: Connection, archive: JournalArchive, base: JournalHead
) -> None:
    """Move the watermark back to `base`, restoring later rows from the archive.

    This reads the whole archive, which is acceptable because forks that deep are rare.

    Raises:
        LedgerDamagedError: The archive is corrupt.
    """
    watermark = trim_watermark.read_watermark(connection)
    old = archive.rows(0, base.sequence)
    outdated = frozenset(find_superseded_rows((row.sequence, row.at, row.payload) for row in old))
    present = {row[0] for row in connection.execute(_SELECT_SEQUENCES, (watermark.sequence,))}
    with allow_journal_deletes(connection):
        connection.executemany(_DELETE, [(sequence,) for sequence in sorted(present & outdated)])
    hashes: list[bytes] = []
    for row in archive.rows(0, watermark.sequence):
        if row.sequence in outdated:
            continue
        if row.sequence <= base.sequence:
            hashes.append(row.hash)
        if row.sequence not in present:
            journal.insert(connection, row)
    new_watermark = trim_watermark.TrimWatermark(
        base.sequence, bytes.fromhex(base.hash), trim_watermark.digest_row_hashes(hashes)
    )
    trim_watermark.write_watermark(connection, new_watermark)


@contextmanager
def allow_journal_deletes(connection: Connection) -> Iterator[None]:
    """Temporarily allow deleting from the append-only journal.

    The guard trigger is dropped and recreated within the transaction, so no other connection sees
    the journal without it, and a rollback restores it.
    """
    [(trigger,)] = connection.execute(_TRIGGER, (_GUARD,)).fetchall()
    connection.execute(f"DROP TRIGGER {_GUARD}")
    yield
    connection.execute(trigger)


def _replay_and_hash_derived_tables(rows: Iterable[JournalRow]) -> list[bytes]:
    """Apply journal entries to empty derived tables and return a digest of each table."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as fresh:
        recreate_derived_tables(fresh)
        for row in rows:
            ctx = JournalRowContext(row.sequence, row.at, row.term, row.node, row.incarnation)
            projection.apply_record_to_derived_tables(
                fresh, decode_journal_record(row.payload), ctx
            )
        return [_hash_table_contents(fresh, table) for table in PROJECTION_TABLES]


def _hash_table_contents(connection: Connection, table: str) -> bytes:
    hasher = hashlib.sha256()
    for row in connection.execute(f"SELECT * FROM {table} ORDER BY 1, 2"):  # noqa: S608 (constant names)
        hasher.update(repr(row).encode(errors="surrogatepass"))
    return hasher.digest()

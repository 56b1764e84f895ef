"""The archive file, which stores old journal rows in compressed segments.

The archive is a separate SQLite database without a WAL, so it can be copied as a single file.
Segments use the replication format: sequence numbers and hashes are recomputed from the preceding
row, so any changed or missing byte is detected. Missing or corrupt rows always raise an error and
are never skipped.
"""

import os
import shutil
import sqlite3
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

import msgspec

from broker.common import path_checks
from broker.common.errors import LedgerDamagedError, StorageError
from broker.common.runtime.files import create_empty_file, fsync_directory
from broker.common.sentences import Command, Sentence
from broker.server.ledger.journal import pages as journal_pages
from broker.server.ledger.rows import JournalRow
from broker.server.ledger.sqlite.copy import require_space_for_copy
from broker.wire.cluster.replication import JournalPosition, ReplicatedJournalEntry
from broker.wire.journal.hash_chain import GENESIS

ARCHIVE_SUFFIX = ".archive"
SEGMENT_ROWS = 1024
"""Number of rows that are compressed, and therefore read, together."""
BUSY_TIMEOUT_S = 5.0
COMPRESSION_LEVEL = 9
_APPLICATION_ID = 0x434D4C41
_SEGMENTS = """CREATE TABLE IF NOT EXISTS segments (
        last INTEGER PRIMARY KEY,
        after INTEGER NOT NULL,
        previous_hash BLOB NOT NULL,
        hash BLOB NOT NULL,
        body BLOB NOT NULL
    ) STRICT"""
_NEXT = """SELECT last, after, previous_hash, hash, body FROM segments
    WHERE last > ? ORDER BY last LIMIT 1"""
_HINT = Sentence(
    t"restore the archive from a backup or another key holder; for details: "
    t"{Command('certmesh audit verify')}"
)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[ReplicatedJournalEntry]).decode


class SQLiteJournalArchive:
    """The archived rows of one ledger. The file is created by the first append."""

    def __init__(self, ledger: Path) -> None:
        """Derive the archive's path from the ledger's, without opening either file."""
        self.path = ledger.with_suffix(ARCHIVE_SUFFIX)
        self._cached_segment: tuple[int, list[JournalRow]] = (0, [])

    def rows(self, after: int, until: int) -> Iterator[JournalRow]:
        """Yield every row with `after < sequence <= until`.

        Raises:
            LedgerDamagedError: A row is missing or corrupt.
        """
        while after < until:
            last, rows = self._load_segment(after, until)
            for row in rows:
                if after < row.sequence <= until:
                    yield row
            after = last

    def row(self, sequence: int) -> JournalRow:
        """Return one row, or raise `LedgerDamagedError` if it is missing or corrupt."""
        return next(self.rows(sequence - 1, sequence))

    def append(self, rows: Sequence[JournalRow]) -> None:
        """Durably append rows to the archive.

        Archived rows from the first new row onward are replaced. They were never deleted from the
        journal, because the ledger was restored from an older copy or trimming was interrupted.

        Raises:
            LedgerDamagedError: The preceding rows are not in the archive.
            StorageError: The write failed, and nothing was written.
        """
        after = rows[0].sequence - 1
        previous = rows[0].previous_hash
        before = self.row(after) if after else None
        if before is not None and before.hash != previous:
            raise self._make_unreadable_rows_error(1, after, "they belong to a different journal")
        last, cached_rows = self._cached_segment if after else (0, [])
        if last > after:  # written by another node with different segment boundaries
            rows = [*(row for row in cached_rows if row.sequence <= after), *rows]
        self._cached_segment = (0, [])
        with self.connect(make=True) as connection:
            connection.execute("BEGIN IMMEDIATE")
            connection.execute("DELETE FROM segments WHERE last >= ?", (rows[0].sequence,))
            for start in range(0, len(rows), SEGMENT_ROWS):
                part = rows[start : start + SEGMENT_ROWS]
                body = zlib.compress(
                    _encode([journal_pages.convert_row_to_replicated_entry(row) for row in part]),
                    COMPRESSION_LEVEL,
                )
                bounds = (part[-1].sequence, part[0].sequence - 1)
                hashes = (part[0].previous_hash, part[-1].hash)
                connection.execute(
                    "INSERT INTO segments VALUES (?, ?, ?, ?, ?)", (*bounds, *hashes, body)
                )
            connection.execute("COMMIT")

    def _load_segment(self, after: int, until: int) -> tuple[int, list[JournalRow]]:
        """Return the last sequence number and the rows of the segment with row `after + 1`."""
        last, rows = self._cached_segment
        if rows and rows[0].sequence <= after + 1 <= last:
            return self._cached_segment
        if not path_checks.exists(self.path):
            raise self._make_unreadable_rows_error(after + 1, until, "the file is missing")
        with self.connect() as connection:
            segment = connection.execute(_NEXT, (after,)).fetchone()
        if segment is None or segment[1] > after:
            raise self._make_unreadable_rows_error(
                after + 1, segment[1] if segment else until, "the archive does not contain them"
            )
        self._cached_segment = (segment[0], self._decode_segment(segment))
        return self._cached_segment

    def _decode_segment(self, segment: tuple[int, int, bytes, bytes, bytes]) -> list[JournalRow]:
        last, after, previous, last_hash, body = segment
        try:
            lines = _decode(zlib.decompress(body))
            rows = journal_pages.build_rows_from_replicated_entries(
                JournalPosition(after, previous.hex()), lines
            )
        except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise self._make_unreadable_rows_error(
                after + 1, last, f"they are damaged: {error}"
            ) from None
        if not rows or (rows[-1].sequence, rows[-1].hash) != (last, last_hash):
            raise self._make_unreadable_rows_error(
                after + 1, last, "they are damaged: hash mismatch"
            )
        if after == 0 and previous != GENESIS:
            raise self._make_unreadable_rows_error(
                after + 1, last, "they belong to a different journal"
            )
        return rows

    @contextmanager
    def connect(self, *, make: bool = False) -> Iterator[sqlite3.Connection]:
        """Yield a connection to the archive, translating errors as `append` documents."""
        try:
            if make and not path_checks.exists(self.path):
                self._create_file()
            uri = f"file:{quote(os.fsencode(self.path))}?mode=rw"
            with closing(
                sqlite3.connect(uri, uri=True, timeout=BUSY_TIMEOUT_S, isolation_level=None)
            ) as connection:
                # In rollback journal mode, only EXTRA keeps the last commit safe from power loss.
                connection.execute("PRAGMA synchronous = EXTRA")
                yield connection
        except sqlite3.DatabaseError as error:
            # An empty file is a valid database that lacks the table.
            is_empty = getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_ERROR
            if isinstance(error, sqlite3.OperationalError) and not is_empty:
                hint = f"check the disk that holds {self.path.parent}"
                raise StorageError(f"{self.path}: {error}", hint=hint) from None
            raise LedgerDamagedError(f"{self.path} is damaged: {error}", hint=_HINT) from None
        except OSError as error:
            raise StorageError(
                f"{self.path}: {error.strerror}", hint=f"free up space in {self.path.parent}"
            ) from None

    def _create_file(self) -> None:
        """Atomically create an empty archive."""
        staged = self.path.with_name(f"{self.path.name}.new")
        staged.unlink(missing_ok=True)
        create_empty_file(staged)
        with closing(sqlite3.connect(staged, isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = EXTRA")
            connection.execute(f"PRAGMA application_id = {_APPLICATION_ID:d}")
            connection.execute(_SEGMENTS)
        staged.rename(self.path)
        fsync_directory(self.path.parent)

    def _make_unreadable_rows_error(self, first: int, last: int, reason: str) -> LedgerDamagedError:
        return LedgerDamagedError(
            f"cannot read journal rows {first} to {last} from {self.path}: {reason}", hint=_HINT
        )


def copy_archive(ledger: Path, copy: Path) -> None:
    """Copy a ledger's archive, if it has one. Safe during concurrent writes.

    Raises:
        LedgerDamagedError: The archive is not a readable database.
        StorageError: The copy cannot be written.
    """
    live = SQLiteJournalArchive(ledger)
    if not path_checks.exists(live.path):
        return
    require_space_for_copy(
        live.path.stat().st_size, shutil.disk_usage(copy.parent).free, copy.parent
    )
    create_empty_file(copy)
    with live.connect() as source, closing(sqlite3.connect(copy)) as target:
        source.backup(target)

"""SQLite ledger backend, with recovery from disk errors.

A full disk only needs free space. After an I/O error the connection is no longer trusted, because
the kernel may have dropped dirty pages and a later fsync would succeed without them. The next write
opens a new connection, checks that the head matches the last successful commit, and checkpoints the
whole WAL before continuing.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile

from broker.common.errors import LedgerDamagedError, MeshError, StorageError
from broker.server.ledger.backend import ServeReads, build_write_error
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.rows import JournalHead
from broker.server.ledger.sqlite import file
from broker.server.ledger.sqlite.archive import SQLiteJournalArchive
from broker.server.ledger.sqlite.background_commit import BackgroundCommitter
from broker.server.ledger.sqlite.pre_upgrade_backup import convert_utf8_error_to_corruption

_TRANSIENT_CODES = {sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}
_CORRUPTION_CODES = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}
FREE_SPACE_MIN_BYTES = 256 * 1024
"""More than the WAL grows in any single transaction, except a merge."""


class SQLiteBackend:
    """Implements `ledger.backend.Backend` for a local file with a single writer."""

    is_shared = False
    has_server = False
    server_address = ""

    def __init__(self, path: Path, connection: sqlite3.Connection) -> None:
        self.path = path
        self.display_location = str(path)
        self.archive = SQLiteJournalArchive(path)
        self.connection = connection
        self._suspect = False
        self._read_failed = False
        self._flusher: BackgroundCommitter | None = None
        self._reader: sqlite3.Connection | None = None

    @property
    def committed_read_connection(self) -> sqlite3.Connection:
        """A read-only connection that sees committed data and is usable during a commit."""
        if self._reader is None:
            reader = file.connect(self.path)
            reader.execute("PRAGMA query_only = ON")
            self._reader = reader
        return self._reader

    def set_read_during_commit_callback(self, serve: ServeReads | None) -> None:
        self._flusher = BackgroundCommitter(serve) if serve is not None else None

    def close(self) -> None:
        self._close_read_only_connection()
        self.connection.close()

    def begin(self, last_head: JournalHead) -> JournalHead:
        """Begin a write transaction, reconnecting first after an I/O error."""
        self._reconnect_after_io_error(last_head)
        self.connection.execute("BEGIN IMMEDIATE")
        return last_head

    def commit(self) -> None:
        """Commit the transaction durably, with one fsync."""
        if self._flusher is None:
            self.connection.execute("COMMIT")
        else:
            self._flusher.commit(self.connection)

    def rollback(self) -> None:
        if not self.connection.in_transaction:
            return
        try:
            self.connection.execute("ROLLBACK")
        except sqlite3.DatabaseError:
            # Replace the connection before the next write.
            self._suspect = True

    def prepare_for_read(self, last_head: JournalHead) -> None:
        """Reconnect if the last read failed.

        Every write is preceded by a read, so otherwise the connection would never be replaced. If
        reconnecting fails, the old connection stays in use, since it may have the pages cached.
        """
        if not self._read_failed:
            return
        with suppress(StorageError):
            try:
                self._reconnect_after_io_error(last_head)
            except sqlite3.DatabaseError as error:
                raise self.translate_error(error) from error

    def record_read_failure(self) -> None:
        """Reconnect before the next read if the connection is no longer trusted."""
        self._read_failed = self._suspect

    @contextmanager
    def open_read_snapshot(self) -> Iterator[sqlite3.Connection]:
        """Yield the main connection, since there are no other writers."""
        yield self.connection

    def require_free_space(self) -> None:
        """Allocate a temporary file next to the ledger, raising `StorageError` on failure."""
        try:
            with TemporaryFile(dir=self.path.parent) as file:
                os.posix_fallocate(file.fileno(), 0, FREE_SPACE_MIN_BYTES)
        except OSError as error:
            raise build_write_error(
                f"{self.path} cannot grow: {error.strerror}",
                hint=self._format_disk_error_hint,
            ) from error

    def prepare_for_journal_write(self, term: int) -> None:
        """Do nothing: the lock on the data directory excludes other writers."""

    def undo_journal_write(self) -> None:
        """Do nothing: a failed SQLite statement leaves the transaction unchanged."""

    def acquire_leader_lease_for_term(self, term: int) -> None:
        """Do nothing: the election alone decides the term."""

    def lease(self, term: int | None) -> None:
        """Return None: an unshared ledger has no leader lease."""

    def release_leader_lease(self, successor: str) -> None:
        """Do nothing: an unshared ledger has no leader lease."""

    def translate_error(self, error: Exception, *, fresh: bool = False) -> MeshError:
        """Translate an SQLite error into a `MeshError`.

        After an I/O error a connection may report an intact file as malformed, so a corruption
        error is trusted only from a `fresh` connection or one with no earlier error.
        """
        error = convert_utf8_error_to_corruption(error)
        code = file.get_sqlite_primary_result_code(error)
        if isinstance(error, sqlite3.ProgrammingError) or code == sqlite3.SQLITE_ERROR:
            raise error  # an invalid statement is a bug, not a disk error
        self.rollback()
        if code in _CORRUPTION_CODES and (fresh or not self._suspect):
            self._suspect = True
            return LedgerDamagedError(
                f"{self.path} is damaged: {error}",
                hint="stop the broker and restore the ledger from a backup or a standby",
            )
        self._suspect = self._suspect or code not in _TRANSIENT_CODES
        return build_write_error(
            f"{self.path}: {error}",
            hint=self._format_disk_error_hint,
        )

    @property
    def _format_disk_error_hint(self) -> str:
        return (
            f"free up space or repair the disk that holds {self.path.parent}; the node resumes "
            "automatically"
        )

    def _reconnect_after_io_error(self, last_head: JournalHead) -> None:
        """Replace the connection after an I/O error, once the new one has been verified."""
        if not self._suspect:
            return
        fresh = file.connect(self.path)
        try:
            file.configure(self.path, fresh)
            self._require_head_matches_last_commit(journal.read_head(fresh), last_head)
        except sqlite3.DatabaseError as error:
            fresh.close()
            raise self.translate_error(error, fresh=True) from error
        except BaseException:
            fresh.close()
            raise
        self.close()
        self.connection = fresh
        busy, _pages, _moved = fresh.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        if busy:
            raise StorageError(
                f"{self.path}: cannot checkpoint the write-ahead log while another process reads it"
            )
        self._suspect = self._read_failed = False

    def _close_read_only_connection(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _require_head_matches_last_commit(self, head: JournalHead, last_head: JournalHead) -> None:
        if head == last_head:
            return
        raise LedgerDamagedError(
            f"{self.path} ends at row {head.sequence}, but the last successful commit was at "
            f"row {last_head.sequence}",
            hint="stop the broker and restore the ledger from a backup or a standby",
        )

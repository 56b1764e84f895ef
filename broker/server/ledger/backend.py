"""Protocols that a database backend implements for the ledger.

All backends share one set of statements, written in a portable subset of SQLite's dialect and
translated by `ledger.postgres.dialect`. `Connection` follows the DB-API, with exception
classes as attributes, so `sqlite3.Connection` satisfies it unchanged.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from broker.common.errors import MeshError, StorageError
from broker.common.runtime.wakeup import PollWakeupEvent
from broker.server.ledger.rows import JournalHead, JournalRow, LeaderLeaseRow

Parameters = Sequence[Any]
ServeReads = Callable[[PollWakeupEvent], None]
"""Callback that serves read requests until the wakeup is set."""

LOCAL = "local"
"""The address of a database server that is on this machine."""


class Cursor(Protocol):
    """The result rows of one statement."""

    @property
    def rowcount(self) -> int:
        """Number of rows that the statement modified."""

    @property
    def description(self) -> Any:
        """One sequence for each result column, which starts with the column's name."""

    def fetchone(self) -> Any:
        """Return the next row, or None if there are no more."""

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""

    def close(self) -> object:
        """Discard the remaining rows."""

    def __iter__(self) -> Iterator[Any]: ...


class Connection(Protocol):
    """A database session that executes the ledger's statements."""

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open, even if it has failed."""

    @property
    def DatabaseError(self) -> type[Exception]:  # noqa: N802 (DB-API name)
        """Base class of the driver's database errors."""

    @property
    def IntegrityError(self) -> type[Exception]:  # noqa: N802 (DB-API name)
        """The `DatabaseError` subclass raised for constraint violations."""

    def execute(self, statement: str, parameters: Parameters = ..., /) -> Cursor:
        """Execute one statement. `?` binds the next parameter and `?2` binds the second."""

    def executemany(self, statement: str, parameters: Iterable[Parameters], /) -> Cursor:
        """Execute the statement once for each parameter sequence."""

    def close(self) -> None:
        """Close the session, rolling back any open transaction."""


class JournalArchive(Protocol):
    """Read access to journal rows that were moved to the archive."""

    def rows(self, after: int, until: int) -> Iterator[JournalRow]:
        """Yield every row with `after < sequence <= until`.

        Raises:
            LedgerDamagedError: A row is missing or corrupt.
        """

    def row(self, sequence: int) -> JournalRow:
        """Return one row, or raise `LedgerDamagedError` if it is missing or corrupt."""


class Backend(Protocol):
    """Storage for a ledger: connections, transactions, leases and error recovery."""

    @property
    def is_shared(self) -> bool:
        """Whether other nodes read and write the same journal."""

    @property
    def has_server(self) -> bool:
        """Whether a session with a database server is open."""

    @property
    def server_address(self) -> str:
        """The IP address of the database's only server, `LOCAL`, or "" if it has none or many."""

    @property
    def display_location(self) -> str:
        """Display name of the database: a path, or a server address without credentials."""

    @property
    def archive(self) -> JournalArchive | None:
        """The archive of old journal rows, or None if this backend never archives."""

    @property
    def connection(self) -> Connection:
        """The current session. It may be replaced after an error."""

    @property
    def committed_read_connection(self) -> Connection:
        """A second session that sees committed data and is usable during a commit."""

    def set_read_during_commit_callback(self, serve: ServeReads | None) -> None:
        """Set a callback that serves reads from `committed_read_connection` during slow commits.

        None removes it. If a backend does not support this, reads wait for the commit.
        """

    def close(self) -> None:
        """Close all sessions, rolling back any open transaction."""

    def begin(self, last_head: JournalHead) -> JournalHead:
        """Begin a transaction, reconnecting first if the connection is no longer reliable.

        Takes the journal head at the last commit that this node saw and returns the current head.
        They differ only if other nodes write to the same journal.
        """

    def commit(self) -> None:
        """Commit the transaction durably."""

    def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""

    def prepare_for_read(self, last_head: JournalHead) -> None:
        """Hook called before a read outside a transaction."""

    def open_read_snapshot(self) -> AbstractContextManager[Connection]:
        """Yield a connection with a consistent snapshot of the journal."""

    def require_free_space(self) -> None:
        """Check that the database has space to grow.

        Raises:
            StorageError: The storage is full or not writable.
        """

    def prepare_for_journal_write(self, term: int) -> None:
        """Prepare to write one journal record in `term`, so that it can be undone on its own.

        Raises:
            StorageError: This node may not write to the journal now.
        """

    def undo_journal_write(self) -> None:
        """Roll back everything written since `prepare_for_journal_write`."""

    def acquire_leader_lease_for_term(self, term: int) -> None:
        """Hook called before this node starts writing in a new term.

        Raises:
            StorageError: Another node holds the leader lease.
        """

    def lease(self, term: int | None) -> LeaderLeaseRow | None:
        """Renew the leader lease for `term` and return it, or None if the ledger is not shared."""

    def release_leader_lease(self, successor: str) -> None:
        """Release the leader lease, as part of the open transaction if there is one."""

    def translate_error(self, error: Exception) -> MeshError:
        """Translate a database error into a `MeshError`.

        Re-raises `error` if the statement itself was invalid, which is a bug.
        """

    def record_read_failure(self) -> None:
        """Record that a read failed."""


def build_write_error(cause: str, *, hint: str) -> StorageError:
    error = StorageError(f"{cause}; nothing was written", hint=hint)
    error.cause = cause
    return error

"""Explicit transactions on the ledger's connection, and error handling for them.

Any failure rolls back the whole open transaction, none of which has been acknowledged. `append` and
`commit` then keep failing until `rollback` or `begin` is called. The backend
(`ledger.sqlite.backend` or `ledger.postgres.backend`) decides whether to replace the
connection.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from broker.common.errors import MeshError, StorageError
from broker.server.ledger import columns
from broker.server.ledger.backend import Backend, Connection, Parameters, ServeReads
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.local.incarnation import read_term
from broker.server.ledger.rows import JournalHead
from broker.wire.reasons import Reason

NO_TRANSACTION = "no transaction is open"


class Store:
    """Base class of the ledger that manages its database connection and transactions.

    Every SQL statement runs through it.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._durable_head = self._head = journal.read_head(backend.connection)
        self._durable_term = self._term = read_term(backend.connection)
        self._in_transaction = False
        self._failed = False
        self._is_committing = False

    def set_read_callback_for_slow_commits(self, serve: ServeReads | None) -> None:
        """Set a callback that serves reads during slow commits.

        None removes it. The callback sees the previously committed state and must not write.
        """
        self._backend.set_read_during_commit_callback(serve)

    @property
    def head(self) -> JournalHead:
        """The journal head visible to reads, including rows of the open transaction."""
        return self._durable_head if self._is_committing else self._head

    @property
    def committed_head(self) -> JournalHead:
        """The journal head at the last commit. Later entries must not be sent to other nodes."""
        return self._durable_head

    def begin(self) -> None:
        """Begin a transaction. Everything appended until `commit` is atomic.

        Raises:
            StorageError: The database is not writable. No transaction was started.
            ValueError: A transaction is already open.
        """
        if self._in_transaction and not self._failed:
            raise ValueError("a transaction is already open")
        self.rollback()
        with self._translate_errors():
            self._durable_head = self._head = self._backend.begin(self._durable_head)
        self._in_transaction = True

    def commit(self) -> None:
        """Commit the transaction durably, with one fsync.

        Raises:
            StorageError: The commit failed, and the transaction was rolled back.
            ValueError: No transaction is open.
        """
        self._require_open_transaction()
        try:
            with self._translate_errors():
                if self._head != self._durable_head:
                    self._write_head()
                self._is_committing = True
                self._backend.commit()
        except MeshError:
            self.rollback()
            raise
        finally:
            self._is_committing = False
        self._durable_head = self._head
        self._durable_term = self._term
        self._in_transaction = False

    def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        self._discard_changes()
        self._in_transaction = self._failed = False

    def close(self) -> None:
        """Roll back any open transaction and close the database."""
        self.rollback()
        self._backend.close()

    @property
    def display_location(self) -> str:
        return self._backend.display_location

    @property
    def _connection(self) -> Connection:
        return self._backend.connection

    def _write_head(self) -> None:
        if not journal.write_head(self._connection, self._head, self._durable_head):
            raise StorageError(
                f"{self._backend.display_location}: another process wrote to the journal "
                "concurrently"
            )

    def _require_open_transaction(self) -> None:
        if not self._in_transaction:
            raise ValueError(NO_TRANSACTION)
        if self._failed:
            raise StorageError(
                f"{self._backend.display_location}: this transaction has already failed and was "
                "rolled back",
                reason=Reason.LEDGER_TRANSACTION_FAILED,
            )

    @contextmanager
    def _join_or_begin_transaction(self) -> Iterator[Connection]:
        """Yield the connection within the open transaction, or within a new one if none is open."""
        if self._in_transaction:
            self._require_open_transaction()
            with self._translate_errors():
                yield self._connection
            return
        self.begin()
        try:
            with self._translate_errors():
                yield self._connection
        except BaseException:
            self.rollback()
            raise
        self.commit()

    def _fetch_all(self, statement: str, parameters: Parameters = ()) -> list[tuple[Any, ...]]:
        connection = self._get_connection_for_reads()
        try:
            return connection.execute(statement, parameters).fetchall()
        except (connection.DatabaseError, UnicodeDecodeError) as error:
            raise self._handle_read_error(error) from error

    def _fetch_one(self, statement: str, parameters: Parameters = ()) -> tuple[Any, ...] | None:
        connection = self._get_connection_for_reads()
        try:
            row: tuple[Any, ...] | None = connection.execute(statement, parameters).fetchone()
        except (connection.DatabaseError, UnicodeDecodeError) as error:
            raise self._handle_read_error(error) from error
        return row

    def _fetch_all_named(
        self, statement: str, parameters: Parameters = ()
    ) -> list[columns.Columns]:
        connection = self._get_connection_for_reads()
        try:
            return columns.fetch_all(connection.execute(statement, parameters))
        except (connection.DatabaseError, UnicodeDecodeError) as error:
            raise self._handle_read_error(error) from error

    def _fetch_one_named(
        self, statement: str, parameters: Parameters = ()
    ) -> columns.Columns | None:
        """Return the result of a query that has at most one."""
        rows = self._fetch_all_named(statement, parameters)
        return rows[0] if rows else None

    def _fetch_rows[Row](
        self, kind: type[Row], statement: str, parameters: Parameters = ()
    ) -> list[Row]:
        return [columns.to_row(kind, row) for row in self._fetch_all_named(statement, parameters)]

    def _fetch_row[Row](
        self, kind: type[Row], statement: str, parameters: Parameters = ()
    ) -> Row | None:
        row = self._fetch_one_named(statement, parameters)
        return None if row is None else columns.to_row(kind, row)

    def _fetch_int(self, statement: str, parameters: Parameters = ()) -> int:
        row = self._fetch_one(statement, parameters)
        return int(row[0]) if row is not None else 0

    def _get_connection_for_reads(self) -> Connection:
        if self._is_committing:
            return self._get_read_connection_during_commit()
        if not self._in_transaction:
            self._backend.prepare_for_read(self._durable_head)
        return self._backend.connection

    def _get_read_connection_during_commit(self) -> Connection:
        """Return the connection for reads during a commit. A failure does not affect the commit.

        Raises:
            StorageError: The connection is unavailable.
        """
        try:
            return self._backend.committed_read_connection
        except self._connection.DatabaseError as error:
            raise self._handle_read_error(error) from error

    def _handle_read_error(self, error: Exception) -> MeshError:
        if self._is_committing:
            return StorageError(f"{self._backend.display_location}: {error}")
        translated = self._translate_error_and_roll_back(error)
        self._backend.record_read_failure()
        return translated

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        connection = self._connection
        try:
            yield
        except connection.IntegrityError:
            raise
        except StorageError:
            self._fail_transaction()
            raise
        except (connection.DatabaseError, UnicodeDecodeError) as error:
            raise self._translate_error_and_roll_back(error) from error

    def _translate_error_and_roll_back(self, error: Exception) -> MeshError:
        """Translate a database error and fail the open transaction."""
        translated = self._backend.translate_error(error)
        self._fail_transaction()
        return translated

    def _fail_transaction(self) -> None:
        self._discard_changes()
        self._failed = self._in_transaction

    def _discard_changes(self) -> None:
        self._head = self._durable_head
        self._term = self._durable_term
        self._backend.rollback()

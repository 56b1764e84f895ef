"""PostgreSQL ledger backend, with reconnection and error handling.

A broken session is replaced before the next transaction. Every transaction starts by reading the
head, which reveals whether an interrupted commit succeeded. The leader lease is checked inside each
writing transaction; see `ledger.postgres.leadership`.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psycopg

from broker.common.clock import boottime_ms
from broker.common.errors import ConflictError, MeshError, StorageError
from broker.common.sentences import Command, Wording
from broker.server.ledger.backend import ServeReads, build_write_error
from broker.server.ledger.postgres import dsn
from broker.server.ledger.postgres.leadership import LeaderLease
from broker.server.ledger.postgres.schema import SCHEMA_VERSION, create_or_migrate_schemas
from broker.server.ledger.postgres.session import PostgresSession
from broker.server.ledger.rows import JournalHead, LeaderLeaseRow
from broker.wire.reasons import Reason

RECONNECT_DELAY_MS = 1_000
RECONNECT_BACKOFF_FACTOR = 3
"""After a failed connection attempt, wait this multiple of its duration before retrying."""


class PostgresBackend:
    """Implements `ledger.backend.Backend` for a journal shared by several nodes."""

    is_shared = True
    archive = None

    def __init__(self, target: dsn.PostgresTarget) -> None:
        self._target = target
        self._lease = LeaderLease(target.node, target.host, target.lease_ms, SCHEMA_VERSION)
        self._reconnect_at_ms = 0
        self._reconnect_failure: tuple[str, Wording] = "", ""
        self._lease_checked = False
        self.connection = self._connect()
        self.display_location = self.connection.server_display_name

    @property
    def has_server(self) -> bool:
        return self.connection.is_open

    @property
    def server_address(self) -> str:
        return self.connection.server_address

    @property
    def committed_read_connection(self) -> PostgresSession:
        """The main session. This backend serves no reads during a commit."""
        return self.connection

    def set_read_during_commit_callback(self, serve: ServeReads | None) -> None:
        """Do nothing: there is only one session, so reads wait for the commit."""

    def close(self) -> None:
        self.connection.close()

    def begin(self, last_head: JournalHead) -> JournalHead:
        """Begin a transaction, reconnecting if the session broke while idle."""
        del last_head
        self._lease_checked = False
        if self.connection.is_open:
            with suppress(psycopg.OperationalError):
                return self.connection.begin()
        self._reconnect()
        return self.connection.begin()

    def commit(self) -> None:
        self.connection.commit()

    def rollback(self) -> None:
        if self.connection.in_transaction:
            try:
                self.connection.execute_script("ROLLBACK")
            except psycopg.Error:
                self.connection.close()

    def prepare_for_read(self, last_head: JournalHead) -> None:
        """Reconnect if the session is broken."""
        del last_head
        if not self.connection.is_open:
            self._reconnect()

    def record_read_failure(self) -> None:
        """Do nothing: a broken session is closed, and the next read reconnects."""

    @contextmanager
    def open_read_snapshot(self) -> Iterator[PostgresSession]:
        """Yield the session in a read-only, repeatable-read transaction."""
        if self.connection.in_transaction:
            yield self.connection
            return
        self.connection.execute_script("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        try:
            yield self.connection
        finally:
            self.rollback()

    def require_free_space(self) -> None:
        """Do nothing: only a write can reveal that the server's disk is full."""

    def prepare_for_journal_write(self, term: int) -> None:
        """Lock the leader lease until the commit, and set a savepoint for one journal record."""
        if self._lease_checked:
            self.connection.execute_script("RELEASE SAVEPOINT fact; SAVEPOINT fact")
            return
        if not self._lease.renew(self.connection, term):
            raise self._make_lease_lost_error(term)
        self.connection.execute_script("SAVEPOINT fact")
        self._lease_checked = True

    def undo_journal_write(self) -> None:
        self.connection.execute_script("ROLLBACK TO SAVEPOINT fact")

    def acquire_leader_lease_for_term(self, term: int) -> None:
        """Acquire the leader lease within the transaction that starts the term."""
        if not self._lease.acquire(self.connection, term):
            raise self._make_lease_lost_error(term)

    def lease(self, term: int | None) -> LeaderLeaseRow:
        """Return the leader lease, renewing it first if this node holds it in `term`.

        Raises:
            StorageError: The server does not respond.
        """
        try:
            self.prepare_for_read(JournalHead(0, 0, ""))
            if term is not None:
                self._lease.renew(self.connection, term)
            return self._lease.read(self.connection)
        except psycopg.Error as error:
            raise self.translate_error(error) from error

    def release_leader_lease(self, successor: str) -> None:
        self._lease.release(self.connection, successor)

    def block_writes_permanently(self) -> None:
        """Permanently block writes to this database. Idempotent.

        Raises:
            ConflictError: Another node holds the lease.
        """
        if not self._lease.block_writes_permanently(self.connection):
            raise self._make_other_node_is_primary_error(self._lease.read(self.connection).host)

    def require_held_or_free_lease(self) -> None:
        """Raise `ConflictError` unless this node holds the leader lease or could acquire it."""
        row = self._lease.read(self.connection)
        if not (row.is_own or row.is_free or row.host == self._target.host):
            raise self._make_other_node_is_primary_error(row.host)

    @staticmethod
    def _make_other_node_is_primary_error(host: str) -> ConflictError:
        return ConflictError(
            f"{host} is the primary and would keep writing to the database",
            hint="run this on the primary, with the other key holders stopped",
        )

    def translate_error(self, error: Exception) -> MeshError:
        """Translate a server error into a `StorageError`. Re-raise an invalid statement (a bug)."""
        if isinstance(error, psycopg.ProgrammingError):
            if self.connection.is_pooled:
                return dsn.make_transaction_pooling_error()
            raise error
        self.rollback()
        first_line = str(error).strip().partition("\n")[0]
        return build_write_error(
            f"{self.display_location}: {first_line}",
            hint="the node resumes automatically when the database is available",
        )

    def _connect(self) -> PostgresSession:
        try:
            session = PostgresSession(self._target.address)
        except psycopg.Error as error:
            raise dsn.translate_connection_error(error) from error
        try:
            self._reject_transaction_pooling(session)
            create_or_migrate_schemas(session, self._target.node)
        except psycopg.Error as error:
            session.close()
            raise dsn.translate_connection_error(error) from error
        except BaseException:
            session.close()
            raise
        return session

    def _reject_transaction_pooling(self, session: PostgresSession) -> None:
        """Raise if a connection pooler shares server processes between sessions."""
        if not session.is_pooled:
            return
        with suppress(psycopg.Error):  # a pooler that rejects a second client keeps sessions
            other = PostgresSession(self._target.address)
            other.close()
            if session.shares_server_process_with(other):
                raise dsn.make_transaction_pooling_error()

    def _reconnect(self) -> None:
        started_ms = boottime_ms()
        if started_ms < self._reconnect_at_ms:
            detail, hint = self._reconnect_failure
            raise StorageError(detail, hint=hint, retry_after_ms=RECONNECT_DELAY_MS)
        self.connection.close()
        try:
            self.connection = self._connect()
        except MeshError as error:
            self._reconnect_failure = error.detail, error.marked_hint
            failed_ms = boottime_ms()
            self._reconnect_at_ms = failed_ms + max(
                RECONNECT_DELAY_MS, RECONNECT_BACKOFF_FACTOR * (failed_ms - started_ms)
            )
            raise

    def _make_lease_lost_error(self, term: int) -> StorageError:
        return StorageError(
            f"{self._target.host} is not the primary in term {term}: another node holds the "
            "leader lease",
            hint=t"to find the primary: {Command('certmesh standby list')}",
            retry_after_ms=1000,
            reason=Reason.LEDGER_LEASE_LOST,
        )

"""Adapt a psycopg connection to the ledger's `Connection` protocol.

psycopg is installed by the `certmesh-lan[postgres]` extra, and this module is imported only if
`broker.database` is set. Every call times out after `RESPONSE_TIMEOUT_S` and closes the session.
The next transaction then detects whether the interrupted one committed.
"""

import ipaddress
from collections.abc import Iterable
from typing import Any, override

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import TransactionStatus
from psycopg.types.numeric import Int8BinaryDumper
from psycopg.types.string import StrBinaryDumper

from broker.common.runtime import bundle
from broker.server.ledger.backend import LOCAL, Cursor, Parameters
from broker.server.ledger.postgres.dialect import to_postgres_sql
from broker.server.ledger.rows import JournalHead

CONNECT_TIMEOUT_S = 3
RESPONSE_TIMEOUT_S = 5.0
"""Longer than any ledger statement takes, and shorter than the workers' broker timeout."""

_PARAMETERS: dict[str, Any] = {
    "connect_timeout": CONNECT_TIMEOUT_S,
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "application_name": "certmesh",
    "client_encoding": "UTF8",
    "target_session_attrs": "read-write",
}


class _NulSafeTextDumper(StrBinaryDumper):
    """Replaces NUL, which PostgreSQL rejects in text, so member input cannot fail a batch."""

    @override
    def dump(self, obj: str) -> Any:
        return super().dump(obj.replace("\0", "\ufffd"))


class _TimeoutConnection(psycopg.Connection[Any]):
    """A connection that times out when the server does not respond."""

    @override
    def wait(self, gen: Any, interval: float = 0.1, timeout: float | None = None) -> Any:
        try:
            return super().wait(gen, interval, timeout or RESPONSE_TIMEOUT_S)
        except psycopg.OperationalError:
            if self.info.transaction_status == TransactionStatus.ACTIVE:
                self.close()  # the server may still complete the statement
            raise


def resolve_system_roots(target: str) -> str:
    """Replace `sslrootcert=system`, which names an empty store in the libpq of a package."""
    given = conninfo_to_dict(target)
    # libpq refuses the keyword with any weaker mode.
    is_verified = given.get("sslmode", "verify-full") == "verify-full"
    wants_system = given.get("sslrootcert") == "system" and is_verified
    if wants_system and bundle.read() and (roots := bundle.find_system_roots()):
        return str(make_conninfo(target, sslrootcert=str(roots), sslmode="verify-full"))
    return target


class PostgresSession:
    """A `ledger.backend.Connection` that translates SQLite statements for PostgreSQL."""

    DatabaseError = psycopg.Error
    IntegrityError = psycopg.IntegrityError

    def __init__(self, target: str) -> None:
        """Connect to a libpq `postgresql://` URI.

        Raises:
            psycopg.Error: The server is unreachable, rejects the login or is read-only.
        """
        target = resolve_system_roots(target)
        self._raw = _TimeoutConnection.connect(target, autocommit=True, **_PARAMETERS)
        for kind in (int, bool):
            self._raw.adapters.register_dumper(kind, Int8BinaryDumper)
        self._raw.adapters.register_dumper(str, _NulSafeTextDumper)
        row = self._raw.execute(b"SELECT pg_backend_pid(), host(inet_server_addr())").fetchone()
        self._backend_pid = int(row[0]) if row else 0
        self.is_pooled = self._backend_pid != self._raw.info.backend_pid
        """Whether a connection pooler is in use, detected by its synthetic backend PID."""
        self.server_address = self._find_server_address(target, row[1] if row else None)
        """See `Backend.server_address`."""

    def _find_server_address(self, target: str, reported: str | None) -> str:
        """Prefer the address that was dialed, unless it is local and so may be that of a proxy."""
        info = self._raw.info
        # psycopg gives libpq one host of the URL at a time, but not those of a service file.
        given = info.get_parameters() | conninfo_to_dict(target)
        if any("," in str(given.get(key, "")) for key in ("host", "hostaddr")):
            return ""
        known = filter(None, (info.hostaddr, reported))
        return next((one for one in known if not ipaddress.ip_address(one).is_loopback), LOCAL)

    @property
    def server_display_name(self) -> str:
        """Display name of the database and server."""
        info = self._raw.info
        return f"PostgreSQL {info.dbname!r} at {info.host or 'its default socket'}:{info.port}"

    def shares_server_process_with(self, other: PostgresSession) -> bool:
        """Return whether both sessions use one server process, as in transaction pooling."""
        return self._backend_pid == other._backend_pid

    @property
    def encoding(self) -> str:
        """The server's text encoding, or an empty string if a pooler does not report it."""
        return self._raw.info.parameter_status("server_encoding") or ""

    @property
    def in_transaction(self) -> bool:
        return self._raw.info.transaction_status in {
            TransactionStatus.INTRANS,
            TransactionStatus.INERROR,
        }

    @property
    def is_open(self) -> bool:
        return not self._raw.closed

    def execute(self, statement: str, parameters: Parameters = (), /) -> Cursor:
        cursor = psycopg.RawCursor(self._raw)
        try:
            result: Cursor = cursor.execute(
                to_postgres_sql(statement).encode(), parameters, binary=True
            )
        except psycopg.DataError as error:
            raise OverflowError(str(error)) from error  # match the exception that sqlite3 raises
        return result

    def executemany(self, statement: str, parameters: Iterable[Parameters], /) -> Cursor:
        cursor = psycopg.RawCursor(self._raw)
        cursor.executemany(to_postgres_sql(statement).encode(), list(parameters))
        result: Cursor = cursor
        return result

    def execute_script(self, script: str) -> None:
        """Execute statements without parameters in one round trip."""
        self._raw.execute(script.encode())

    def begin(self) -> JournalHead:
        """Begin a transaction and return the journal head, in one round trip."""
        cursor = self._raw.execute(
            b"BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;"
            b" SELECT term, sequence, hash FROM head WHERE id = 1"
        )
        cursor.nextset()
        term, sequence, row_hash = cursor.fetchone() or (0, 0, b"")
        return JournalHead(term, sequence, row_hash.hex())

    def commit(self) -> None:
        """Commit. Raise if the transaction had failed, which PostgreSQL silently rolls back."""
        if self._raw.execute(b"COMMIT").statusmessage != "COMMIT":
            raise psycopg.OperationalError("the transaction had failed and was rolled back")

    def close(self) -> None:
        self._raw.close()

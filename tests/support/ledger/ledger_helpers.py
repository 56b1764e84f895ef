"""Helpers for opening a test ledger, committing journal records, and tampering with its file."""

import resource
import signal
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker.common.units import UnixSeconds
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.postgres.dsn import PostgresTarget
from broker.server.ledger.rows import JournalRow
from broker.wire.journal.facts import AnyFact
from tests.support.ledger.fact_builders import NOW
from tests.support.open_ledgers import close_after_test

LEASE_MS = 30_000
APPEND_ONLY_TRIGGERS = ("journal_is_append_only", "journal_keeps_its_rows")


both_backends = pytest.mark.parametrize("home", ["file", "server"], indirect=True)
"""Runs a backend-independent test on both SQLite and PostgreSQL."""
ADDRESS_FILE = "server"
"""The file in `home` that holds the PostgreSQL address, if the ledger uses one."""
NODE, OTHER = "a7" * 8, "b0" * 8
"""Node IDs for a shared PostgreSQL ledger."""


def open_test_ledger(home: Path) -> Ledger:
    """Open the SQLite or PostgreSQL ledger of `home`."""
    if (home / ADDRESS_FILE).exists():
        return open_postgres_ledger((home / ADDRESS_FILE).read_text())
    return close_after_test(Ledger.open(home / "ledger.db", node="atlas"))


def open_postgres_ledger(address: str, node: str = NODE, host: str = "atlas") -> Ledger:
    """Open a PostgreSQL ledger as the given node."""
    from broker.server.ledger.postgres.backend import PostgresBackend  # noqa: PLC0415 (optional dependency)

    return close_after_test(
        Ledger(PostgresBackend(PostgresTarget(address, node, host, LEASE_MS)), host)
    )


def sqlite_connection(ledger: Ledger) -> sqlite3.Connection:
    """Return the ledger's SQLite connection, or skip the test on PostgreSQL."""
    connection = ledger._connection
    if not isinstance(connection, sqlite3.Connection):
        ledger.close()
        pytest.skip("this test applies only to SQLite")
    return connection


def write(ledger: Ledger, *facts: AnyFact, now: int = NOW) -> list[JournalRow]:
    """Commit these journal records in one transaction."""
    ledger.begin()
    rows = [ledger.append(fact, actor="test", now=UnixSeconds(now)) for fact in facts]
    ledger.commit()
    return rows


def commit_nonconflicting_records(ledger: Ledger, facts: Iterable[AnyFact]) -> int:
    """Commit the journal records that do not conflict with the ledger; return their count."""
    written = 0
    ledger.begin()
    for fact in facts:
        try:
            ledger.append(fact, actor="test", now=UnixSeconds(NOW + written))
        except ValueError:
            continue
        written += 1
    ledger.commit()
    return written


def tamper_with_ledger_file(home: Path, *statements: str) -> None:
    """Run SQL directly on the ledger file, as an attacker with file access could."""
    connection = sqlite3.connect(home / "ledger.db")
    for trigger in APPEND_ONLY_TRIGGERS:
        connection.execute(f"DROP TRIGGER {trigger}")
    for statement in statements:
        connection.execute(statement)
    connection.commit()
    connection.close()


@contextmanager
def limit_file_size(size: int) -> Iterator[None]:
    """Limit the size of files written by this process to `size` bytes."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    before = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        signal.signal(signal.SIGXFSZ, before)


def list_revoked(ledger: Ledger, now: int, kind: str) -> list[tuple[str, int]]:
    """Return (serial, revocation time) for the CRL entries of one kind."""
    return [
        (entry.serial, entry.at) for entry in ledger.list_revocations(now) if entry.kind == kind
    ]


def is_constraint_violation(error: BaseException) -> bool:
    """Return whether the database caused this error by rejecting a row."""
    return "IntegrityError" in {kind.__name__ for kind in type(error.__cause__).__mro__}

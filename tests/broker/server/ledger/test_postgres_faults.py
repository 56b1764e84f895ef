"""The PostgreSQL ledger with frozen or killed writers and a network that drops traffic."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from broker.common.errors import StorageError
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.postgres import session
from tests.broker.server.ledger.conftest import RESET_DATABASE_SQL
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import OTHER, open_postgres_ledger, write
from tests.support.polling import eventually
from tests.support.postgres_cluster import PostgresCluster
from tests.support.postgres_relay import PostgresProxy, run_temporary_postgres_proxy

ROOT = Path(__file__).parents[4]
REQUEST = bytes(16)


@pytest.fixture
def empty_database_url(cluster: PostgresCluster) -> str:
    """The address of an empty PostgreSQL ledger."""
    if cluster.run_sql("SELECT to_regclass('certmesh.lease')"):
        cluster.run_sql(RESET_DATABASE_SQL)
    return cluster.address()


@pytest.fixture
def postgres_proxy(
    home: Path, cluster: PostgresCluster, empty_database_url: str
) -> Iterator[PostgresProxy]:
    """A relay to the database that can drop traffic."""
    open_postgres_ledger(empty_database_url).close()
    with run_temporary_postgres_proxy(home, cluster) as found:
        yield found


def test_commit_with_lost_response_is_detected_and_not_repeated(
    postgres_proxy: PostgresProxy, cluster: PostgresCluster
) -> None:
    """The outcome is unknown until the next transaction rereads the last journal entry."""
    ledger = open_postgres_ledger(postgres_proxy.address)
    write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))
    ledger.begin()
    ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    ledger.store_reply(REQUEST, b"reply", NOW)
    postgres_proxy.drop_replies_after = b"COMMIT"
    with (
        patch.object(session, "RESPONSE_TIMEOUT_S", 0.5),
        pytest.raises(StorageError, match="PostgreSQL"),
    ):
        ledger.commit()
    assert ledger.head.sequence == 3
    eventually(lambda: cluster.run_sql("SELECT max(sequence) FROM certmesh.journal") == "4")
    postgres_proxy.drop_replies_after, postgres_proxy.forward_replies = b"", True
    postgres_proxy.drop_connections()
    eventually(lambda: _assert_transaction_begins(ledger))
    assert ledger.head.sequence == 4
    ledger.rollback()
    assert ledger.stored_reply(REQUEST) == b"reply"
    write(ledger, certificate_renewed("a1", "03", "02"))
    assert ledger.verify_chain()[:3:2] == (5, None)
    ledger.close()


@pytest.mark.long
def test_silent_network_failure_times_out_and_recovers(postgres_proxy: PostgresProxy) -> None:
    ledger = open_postgres_ledger(postgres_proxy.address)
    write(ledger, mesh_created())
    postgres_proxy.forward_requests = False
    with patch.object(session, "RESPONSE_TIMEOUT_S", 0.5), pytest.raises(StorageError):
        ledger.member_by_host("web1")
    postgres_proxy.forward_requests = True
    postgres_proxy.drop_connections()
    eventually(lambda: _assert_transaction_begins(ledger))
    ledger.rollback()
    ledger.close()


def _assert_transaction_begins(ledger: Ledger) -> bool:
    try:
        ledger.begin()
    except StorageError as error:
        raise AssertionError(error.detail) from None
    return True


_WRITER = """
import sys
from broker.common.errors import StorageError
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.postgres.backend import PostgresBackend
from broker.server.ledger.postgres.dsn import PostgresTarget
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import NOW

address, node, host = sys.argv[1:]
ledger = Ledger(PostgresBackend(PostgresTarget(address, node, host, 1000)), host)
while True:
    lease = ledger.lease(None)
    try:
        ledger.begin()
        if not (lease.is_own and lease.term == ledger.term):
            ledger.set_term(max(lease.term, ledger.head.term) + 1)
        for _ in range(4):
            row = ledger.append(facts.EnrollmentOpened(), actor=host, now=NOW)
        ledger.commit()
    except StorageError:
        ledger.rollback()
        continue
    print(row.term, row.sequence, row.hash.hex(), flush=True)
"""


class LedgerWriterProcess:
    """A process that takes the leader lease whenever it can and prints each successful commit."""

    def __init__(self, address: str, node: str, host: str) -> None:
        command = (sys.executable, "-c", _WRITER, address, node, host)
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)
        self.acknowledged: list[list[str]] = []

    def read(self) -> list[str]:
        """Wait for the next commit and return its term, sequence and hash."""
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line.endswith("\n"), "the writer exited"
        self.acknowledged.append(line.split())
        return self.acknowledged[-1]

    def kill(self) -> None:
        """Kill the process, even if it is frozen, and read its remaining output."""
        self.process.kill()
        rest = self.process.communicate()[0].splitlines(keepends=True)
        self.acknowledged += [line.split() for line in rest if line.endswith("\n")]


@pytest.mark.faults
def test_only_one_writer_commits_per_term_despite_freeze_and_kill(
    cluster: PostgresCluster, empty_database_url: str
) -> None:
    """After SIGSTOP, the old writer resumes without knowing that it was replaced."""
    open_postgres_ledger(empty_database_url).close()
    atlas = LedgerWriterProcess(empty_database_url, "c1" * 8, "atlas")
    try:
        first_term = int(atlas.read()[0])
        boreas = LedgerWriterProcess(empty_database_url, OTHER, "boreas")
        try:
            atlas.process.send_signal(signal.SIGSTOP)
            second_term = int(boreas.read()[0])
            assert second_term > first_term
            atlas.process.send_signal(signal.SIGCONT)
            boreas.read()
        finally:
            boreas.kill()  # killed at an arbitrary point
        while int(atlas.read()[0]) <= second_term:
            pass
    finally:
        atlas.kill()
    ledger = open_postgres_ledger(empty_database_url)
    rows = {str(row.sequence): row for row in ledger.list_audit_rows(0, 1_000_000)}
    commits = [(commit, "atlas") for commit in atlas.acknowledged]
    commits += [(commit, "boreas") for commit in boreas.acknowledged]
    for (term, sequence, row_hash), host in commits:
        row = rows[sequence]
        assert (str(row.term), row.hash.hex(), row.node) == (term, row_hash, host)
    assert len({(row.term, row.node) for row in rows.values()}) == len(
        {row.term for row in rows.values()}
    ), "two nodes wrote in one term"
    assert ledger.verify_chain()[2] is None
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()
    cluster.run_sql(f"DROP SCHEMA certmesh_{'c1' * 8} CASCADE")

"""A PostgreSQL ledger shared by several nodes allows only one writer at a time."""

import signal
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import LedgerDamagedError, StorageError
from broker.common.units import UnixSeconds
from broker.server.ledger.ledger import Ledger
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from broker.wire.reasons import Reason
from tests.broker.server.ledger.conftest import RESET_DATABASE_SQL
from tests.support.errors import has_reason
from tests.support.ledger.fact_builders import (
    NOW,
    any_fact,
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import (
    OTHER,
    commit_nonconflicting_records,
    open_postgres_ledger,
    write,
)
from tests.support.polling import eventually
from tests.support.postgres_cluster import PostgresCluster

FIRST = (mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))


@pytest.fixture
def empty_database_url(cluster: PostgresCluster) -> str:
    """The address of an empty PostgreSQL ledger."""
    if cluster.run_sql("SELECT to_regclass('certmesh.lease')"):
        cluster.run_sql(RESET_DATABASE_SQL)
    return cluster.address()


@pytest.fixture
def primary_ledger(empty_database_url: str) -> Iterator[Ledger]:
    """The ledger of the term 1 primary, with three rows."""
    ledger = open_postgres_ledger(empty_database_url)
    write(ledger, *FIRST)
    yield ledger
    ledger.close()


@pytest.fixture
def second_node_ledger(empty_database_url: str, primary_ledger: Ledger) -> Iterator[Ledger]:
    """The ledger of a second node that shares the database."""
    assert primary_ledger.head.sequence == len(FIRST)
    ledger = open_postgres_ledger(empty_database_url, OTHER, "boreas")
    yield ledger
    ledger.close()


def expire_leader_lease(cluster: PostgresCluster) -> None:
    """Make the leader lease expire according to the server's clock."""
    cluster.run_sql("UPDATE certmesh.lease SET ends_at = clock_timestamp() - interval '1 second'")


def take_leader_lease(ledger: Ledger, term: int) -> None:
    """Take the lease for `term` and write its first row."""
    ledger.begin()
    ledger.set_term(term)
    ledger.append(facts.EnrollmentOpened(), actor="test", now=NOW)
    ledger.commit()


@pytest.mark.long
@settings(max_examples=10, deadline=None)
@given(st.lists(st.lists(any_fact, max_size=12), max_size=4))
def test_postgres_tables_match_sqlite_tables_for_any_journal(
    cluster: PostgresCluster, batches: list[list[AnyFact]]
) -> None:
    if cluster.run_sql("SELECT to_regclass('certmesh.lease')"):
        cluster.run_sql(RESET_DATABASE_SQL)
    ledger = open_postgres_ledger(cluster.address())
    for group in batches:
        commit_nonconflicting_records(ledger, group)
        assert ledger.find_corrupt_derived_tables() == ()
    assert ledger.verify_chain()[2] is None
    ledger.close()


def test_second_node_cannot_write_or_take_over_while_the_leader_lease_is_held(
    primary_ledger: Ledger, second_node_ledger: Ledger
) -> None:
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_LEASE_LOST)):
        write(second_node_ledger, certificate_renewed("a1", "02", "01"))
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_LEASE_LOST)):
        take_leader_lease(second_node_ledger, 2)
    assert second_node_ledger.head == primary_ledger.head
    write(primary_ledger, certificate_renewed("a1", "02", "01"))


def test_replaced_primary_cannot_write(
    cluster: PostgresCluster, primary_ledger: Ledger, second_node_ledger: Ledger
) -> None:
    """The term is checked at the write, since the old primary may not know it was replaced."""
    expire_leader_lease(cluster)
    take_leader_lease(second_node_ledger, 2)
    with pytest.raises(StorageError, match="is not the primary in term 1"):
        write(primary_ledger, certificate_renewed("a1", "02", "01"))
    row = primary_ledger.lease(None)
    assert row is not None
    assert (row.host, row.term, row.is_own, row.is_free) == ("boreas", 2, False, False)
    assert primary_ledger.head == second_node_ledger.head
    assert second_node_ledger.verify_chain()[2] is None


def test_write_renews_an_expired_leader_lease_if_no_other_node_took_it(
    cluster: PostgresCluster, primary_ledger: Ledger
) -> None:
    """Restarting a single broker can take longer than the lease."""
    expire_leader_lease(cluster)
    write(primary_ledger, certificate_renewed("a1", "02", "01"))
    row = primary_ledger.lease(1)
    assert row is not None
    assert row.is_own
    assert row.left_ms > 0


def test_takeover_is_blocked_between_the_leader_lease_check_and_the_commit(
    cluster: PostgresCluster, primary_ledger: Ledger, second_node_ledger: Ledger
) -> None:
    expire_leader_lease(cluster)
    primary_ledger.begin()
    primary_ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    second_node_ledger._connection.execute("SET lock_timeout = 100")
    with pytest.raises(StorageError, match="lock timeout"):
        take_leader_lease(second_node_ledger, 2)
    primary_ledger.commit()
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_LEASE_LOST)):
        take_leader_lease(second_node_ledger, 2)
    assert cluster.run_sql("SELECT host, term FROM certmesh.lease") == "atlas|1"


def test_released_leader_lease_can_be_taken_immediately(
    primary_ledger: Ledger, second_node_ledger: Ledger
) -> None:
    primary_ledger.release_leader_lease("boreas")
    row = second_node_ledger.lease(None)
    assert row is not None
    assert (row.is_free, row.successor) == (True, "boreas")
    with pytest.raises(StorageError, match="is not the primary"):
        write(primary_ledger, certificate_renewed("a1", "02", "01"))
    take_leader_lease(second_node_ledger, 2)


@pytest.mark.long
def test_server_crash_loses_only_the_open_transaction(
    cluster: PostgresCluster, primary_ledger: Ledger
) -> None:
    head = primary_ledger.head
    primary_ledger.begin()
    primary_ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    cluster.stop(signal.SIGQUIT)
    with pytest.raises(StorageError) as caught:
        primary_ledger.commit()
    assert caught.value.retryable
    assert primary_ledger.head == head
    for _ in range(2):
        with pytest.raises(StorageError):
            primary_ledger.begin()
        with pytest.raises(StorageError):
            primary_ledger.member_by_host("web1")
    cluster.start()
    eventually(lambda: _assert_ledger_writable(primary_ledger, "03"))
    assert primary_ledger.certificate("02") is None
    assert primary_ledger.certificate("03") is not None


def _assert_ledger_writable(ledger: Ledger, serial: str) -> bool:
    try:
        write(ledger, certificate_renewed("a1", serial, "01"))
    except StorageError as error:
        raise AssertionError(error.detail) from None
    return True


def test_terminated_session_is_replaced_without_failing_next_write(
    cluster: PostgresCluster, primary_ledger: Ledger
) -> None:
    cluster.run_sql(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "  # waits for the exit
        "WHERE application_name = 'certmesh'"
    )
    write(primary_ledger, certificate_renewed("a1", "02", "01"))


def test_nul_in_text_is_replaced_instead_of_failing(primary_ledger: Ledger) -> None:
    """PostgreSQL text cannot contain NUL, and members can report arbitrary text."""
    write(primary_ledger, facts.CertificateDeploymentReported("a1", "01", "failed", "a\0b"))
    row = primary_ledger.member("a1")
    assert row is not None
    assert row.served_detail == "a\ufffdb"
    assert primary_ledger.find_corrupt_derived_tables() == ()


def test_integer_too_large_for_column_is_rejected(primary_ledger: Ledger) -> None:
    primary_ledger.begin()
    with pytest.raises(ValueError, match="too large"):
        primary_ledger.append(
            certificate_renewed("a1", "02", "01"), actor="test", now=UnixSeconds(2**63)
        )
    primary_ledger.rollback()
    write(primary_ledger, certificate_renewed("a1", "02", "01"))


def test_schema_from_newer_release_blocks_open_and_writes(
    cluster: PostgresCluster, empty_database_url: str, primary_ledger: Ledger
) -> None:
    (known,) = cluster.run_sql("SELECT release FROM certmesh.lease").split()
    cluster.run_sql("UPDATE certmesh.lease SET release = release + 1")
    try:
        with pytest.raises(LedgerDamagedError, match="newer release"):
            open_postgres_ledger(empty_database_url, OTHER, "boreas")
        with pytest.raises(StorageError):
            write(primary_ledger, certificate_renewed("a1", "02", "01"))
    finally:
        cluster.run_sql(f"UPDATE certmesh.lease SET release = {int(known)}")  # noqa: S608 (a number)


def test_postgres_journal_is_append_only_and_tampering_is_detected(
    cluster: PostgresCluster, primary_ledger: Ledger
) -> None:
    assert primary_ledger.head.sequence == len(FIRST)
    for statement in ("DELETE FROM certmesh.journal", "UPDATE certmesh.journal SET actor = 'eve'"):
        with pytest.raises(Exception, match="non-zero exit"):
            cluster.run_sql(statement)
    cluster.run_sql(
        "SET session_replication_role = replica;"
        "UPDATE certmesh.journal SET actor = 'eve' WHERE sequence = 2"
    )
    assert primary_ledger.verify_chain()[2] == 2

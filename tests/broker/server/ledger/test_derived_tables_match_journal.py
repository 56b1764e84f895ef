"""The tables derived from the journal always match a replay of it, including after a crash."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.units import UnixSeconds
from broker.server.ledger.projections import projection
from broker.wire.codec import decode_journal_record
from broker.wire.journal.facts import (
    AnyFact,
    FailoverPromoted,
    MemberJoined,
    MemberRevoked,
    StandbyNominated,
    StandbyReady,
    StandbyRemoved,
)
from tests.support.ledger.fact_builders import (
    NOW,
    any_fact,
    certificate_issued,
    direct_fact,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import (
    commit_nonconflicting_records,
    open_test_ledger,
    write,
)

HYPOTHESIS_SETTINGS = settings(max_examples=60, deadline=None)
Groups = list[list[AnyFact]]
groups = st.lists(st.lists(any_fact, max_size=12), max_size=5)


@contextmanager
def _temporary_home_directory() -> Iterator[Path]:
    home = Path(tempfile.mkdtemp(prefix="cm-"))
    try:
        yield home
    finally:
        shutil.rmtree(home)


def test_every_record_type_updates_a_table_or_is_declared_journal_only() -> None:
    projected, journal_only = set(projection.PROJECTORS), set(projection.JOURNAL_ONLY)
    assert projected | journal_only == set(get_args(AnyFact))
    assert not projected & journal_only


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(groups)
def test_derived_tables_match_the_journal_after_commit_rebuild_and_crash(batches: Groups) -> None:
    with _temporary_home_directory() as home:
        ledger = open_test_ledger(home)
        for group in batches:
            commit_nonconflicting_records(ledger, group)
            assert ledger.find_corrupt_derived_tables() == ()
        live = projection.dump_derived_tables(ledger._connection)
        ledger.rebuild_derived_tables()
        assert projection.dump_derived_tables(ledger._connection) == live
        # Copying the database and WAL without closing them simulates a crash.
        crashed = home / "crashed"
        crashed.mkdir()
        for name in ("ledger.db", "ledger.db-wal"):
            shutil.copy(home / name, crashed / name)
        reopened = open_test_ledger(crashed)
        assert projection.dump_derived_tables(reopened._connection) == live
        assert reopened.head == ledger.head
        assert reopened.verify_chain()[2] is None
        reopened.close()
        ledger.close()


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(st.lists(any_fact, max_size=30), st.lists(any_fact, max_size=10))
def test_rolled_back_transaction_leaves_journal_head_and_tables_unchanged(
    kept: list[AnyFact], dropped: list[AnyFact]
) -> None:
    with _temporary_home_directory() as home:
        ledger = open_test_ledger(home)
        commit_nonconflicting_records(ledger, kept)
        before = (ledger.head, projection.dump_derived_tables(ledger._connection))
        ledger.begin()
        for fact in dropped:
            try:
                ledger.append(fact, actor="test", now=timestamp_for_sequence(ledger.head.sequence))
            except ValueError:
                continue
        ledger.rollback()
        assert (ledger.head, projection.dump_derived_tables(ledger._connection)) == before
        ledger.close()


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(st.lists(direct_fact, max_size=40))
def test_roster_matches_naive_model_of_the_journal(generated: list[AnyFact]) -> None:
    with _temporary_home_directory() as home:
        ledger = open_test_ledger(home)
        commit_nonconflicting_records(ledger, generated)
        history = [decode_journal_record(row.payload) for row in ledger.list_audit_rows(0, 1000)]
        revoked_ids = {fact.member_id for fact in history if isinstance(fact, MemberRevoked)}
        joins = {fact.member_id: fact for fact in history if isinstance(fact, MemberJoined)}
        active = {member for member in joins if member not in revoked_ids}
        assert ledger.member_count() == len(active)
        assert set(ledger.revoked_members()) == revoked_ids
        for member_id in joins:
            row = ledger.member(member_id)
            assert row is not None
            assert row.state == ("revoked" if member_id in revoked_ids else "active")
        roles = _get_final_role_by_member(history)
        holders = {row.member_id for row in ledger.list_ca_key_holders()}
        assert holders == {member for member in active if roles[member] in {"primary", "standby"}}
        nominated = {row.member_id for row in ledger.list_nominated_standbys()}
        assert nominated == {member for member in active if roles[member] == "nominated"}
        for host in {fact.host for fact in joins.values()}:
            owners = [member for member in joins if member in active and joins[member].host == host]
            owner = ledger.member_by_host(host)
            assert (owner.member_id if owner else None) == (owners[0] if owners else None)
        lines = [member.host for member, _ in ledger.list_members_page("", 100)]
        assert lines == sorted({fact.host for fact in joins.values()})
        ledger.close()


def _get_final_role_by_member(history: list[AnyFact]) -> dict[str, str]:
    """Return the last role assigned to each member. Former primaries still count as key holders."""
    roles: dict[str, str] = {}
    role_by_fact = {
        StandbyNominated: "nominated",
        StandbyReady: "standby",
        StandbyRemoved: "member",
    }
    for fact in history:
        if isinstance(fact, MemberJoined):
            roles[fact.member_id] = fact.role
        elif isinstance(fact, StandbyNominated | StandbyReady | StandbyRemoved):
            roles[fact.member_id] = role_by_fact[type(fact)]
        elif isinstance(fact, FailoverPromoted):
            roles[fact.member_id] = "primary"
    return roles


def timestamp_for_sequence(sequence: int) -> UnixSeconds:
    """Return a distinct timestamp for each sequence number."""
    return UnixSeconds(NOW + sequence)


def test_corrupt_derived_table_is_detected_although_the_hash_chain_verifies(home: Path) -> None:
    """The hash chain covers only the journal, so tables are checked by replaying it."""
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        make_member_revoked_record("a1"),
    )
    ledger._connection.execute("UPDATE members SET state = 'active'")
    assert ledger.verify_chain()[2] is None
    assert ledger.find_corrupt_derived_tables() == ("members",)
    ledger.rebuild_derived_tables()
    assert ledger.find_corrupt_derived_tables() == ()
    assert ledger.member_by_host("web1") is None
    ledger.close()

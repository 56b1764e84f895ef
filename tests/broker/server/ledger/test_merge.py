"""After a split-brain merge, the primary's tables match an in-memory model of the merge."""

from collections.abc import Iterable, Iterator, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.server.cluster.replication.logic.conflict_resolution import (
    UnreplicatedEntry,
    resolve_conflicts,
)
from broker.server.cluster.replication.logic.merge import MergeEntrySet
from broker.server.cluster.replication.logic.merge_entries import build_merge_entry_set
from broker.server.ledger.projections import projection
from broker.wire.journal import facts
from broker.wire.journal.facts import RecordMergedFromFormerPrimary
from broker.wire.journal.logical_timestamps import LogicalTimestamp, get_original_logical_timestamp
from tests.broker.server.ledger.partition_model import (
    INVITES,
    KEYS,
    Op,
    PartitionModelNode,
    ops,
    primary_and_standby_models,
)
from tests.support.ledger import merge_model
from tests.support.ledger.fact_builders import make_member_revoked_record, member_joined
from tests.support.ledger.ledger_helpers import list_revoked
from tests.support.ledger.merge_model import merge_entry_sets
from tests.support.ledger.replication_helpers import replicate_until_caught_up

HYPOTHESIS_SETTINGS = settings(max_examples=60, deadline=None)
LAST = LogicalTimestamp(9, 99, "zz", "ff")
sizes = st.lists(st.integers(1, 6), min_size=1, max_size=6)
"""The number of rows on each successive page."""


clocks = st.integers(-30, 30)
"""The promoted node's clock offset in seconds. Rows are about two seconds apart."""


def write_diverging_journals(
    one: PartitionModelNode,
    other: PartitionModelNode,
    shared: list[Op],
    theirs: list[Op],
    ours: list[Op],
) -> None:
    """Create a split brain between the nodes `one` and `other`, then end it.

    Both get the `shared` operations. `one` then performs `theirs` in term 1, while `other` is
    promoted and performs `ours`. Finally `one` replicates from `other`.
    """
    one.perform_operations(shared)
    replicate_until_caught_up(one.ledger, other.ledger)
    one.perform_operations(theirs)
    other.promote_to_primary(2, "f2")
    other.perform_operations(ours)
    replicate_until_caught_up(other.ledger, one.ledger)


def split_into_pages(
    orphans: Sequence[UnreplicatedEntry], counts: Iterable[int]
) -> Iterator[Sequence[UnreplicatedEntry]]:
    """Yield the unreplicated entries in pages of these sizes."""
    at = 0
    for count in counts:
        if at >= len(orphans):
            return
        yield orphans[at : at + count]
        at += count
    yield orphans[at:]


def assert_tables_match_merge_model(node: PartitionModelNode, model: MergeEntrySet) -> None:
    """Assert that the node's tables match the in-memory model of the split-brain merge."""
    ledger = node.ledger
    tables = projection.dump_derived_tables(ledger._connection)
    members = {row[0]: ledger.member(row[0]) for row in tables["members"]}
    assert set(members) == set(model.joins_by_member)
    assert {
        name for name, row in members.items() if row and row.state == "active"
    } == model.active_member_ids
    assert {row[1]: row[4] for row in tables["revocations"]} == {
        member_id: stamp.sort_key for member_id, stamp in model.revoked.items()
    }
    assert ledger.member_count() == len(model.active_member_ids)
    _assert_host_names_and_invites_match_model(node, model)
    _assert_certificates_match_model(node, model)
    _assert_roles_match_model(node, model)


def _assert_host_names_and_invites_match_model(
    node: PartitionModelNode, model: MergeEntrySet
) -> None:
    ledger = node.ledger
    for host, members in model.hosts.items():
        owner = ledger.member_by_host(host)
        assert owner is not None
        assert [owner.member_id] == list(members)
    for member_id in model.joins_by_member:
        member = ledger.member(member_id)
        assert member is not None
        assert {member.host, member.endpoint.host} == {model.host(member_id)}
        assert member.sans == (member.endpoint.server_name,)
    for invite_id in INVITES:
        invite = ledger.invite(invite_id)
        uses = model.invites.get(invite_id, ())
        assert (invite.member_id if invite else "") == (uses[0].member_id if uses else "")
        assert len({use.member_id for use in uses} & model.active_member_ids) <= 1
    tables = projection.dump_derived_tables(ledger._connection)
    spent = {row[0]: (row[3], row[4]) for row in tables["totp_steps"]}
    assert spent == {
        step: (uses[0].logical_time.sort_key, uses[0].key_hash)
        for step, uses in model.totp_uses_by_step.items()
    }
    for step_uses in model.totp_uses_by_step.values():
        assert (
            len(
                {model.find_member_enrolled_with_totp(each) for each in step_uses}
                & model.active_member_ids
            )
            <= 1
        )


def _assert_certificates_match_model(node: PartitionModelNode, model: MergeEntrySet) -> None:
    ledger = node.ledger
    for member_id in model.joins_by_member:
        rows = ledger.list_member_certificates(member_id, 1000)
        assert {row.serial for row in rows} == set(model.certificates.get(member_id, {}))
        assert all(row.certificate == b"der of " + row.serial.encode() for row in rows)
        member = ledger.member(member_id)
        assert member is not None
        assert member.current_serial == merge_model.get_current_serials(model).get(member_id, "")
        assert [row.serial for row in rows[:1]] == [member.current_serial][: len(rows)]
    gone = {serial for name in model.revoked for serial in model.certificates.get(name, ())}
    assert {serial for serial, _ in list_revoked(ledger, 0, "member")} == gone


def _assert_roles_match_model(node: PartitionModelNode, model: MergeEntrySet) -> None:
    ledger = node.ledger
    mesh = ledger.mesh()
    assert mesh is not None
    assert mesh.enrollment_open == model.enrollment_open
    holders = {row.member_id: row.role for row in ledger.list_ca_key_holders()}
    roles = {
        member_id: merge_model.get_role(model, member_id) for member_id in model.active_member_ids
    }
    key_holder_roles = {"primary", "standby"}
    assert holders == {name: role for name, role in roles.items() if role in key_holder_roles}
    nominated = {row.member_id for row in ledger.list_nominated_standbys()}
    assert nominated == {name for name, role in roles.items() if role == "nominated"}
    assert {row.role for row in ledger.list_nominated_standbys()} <= {"member"}


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(ops, ops, ops, clocks)
def test_split_brain_merge_in_one_page_matches_the_in_memory_model(
    shared: list[Op], theirs: list[Op], ours: list[Op], ahead_s: int
) -> None:
    with primary_and_standby_models() as (one, other):
        other.ahead_s = ahead_s
        write_diverging_journals(one, other, shared, theirs, ours)
        page = one.orphans()
        before = build_merge_entry_set(
            other.rows(),
            ((get_original_logical_timestamp(each.origin), each.fact) for each in page),
        )
        after = merge_entry_sets(
            before, merge_model.build_revocation_and_review_entries(resolve_conflicts(before), LAST)
        )
        other.merge_unreplicated_entries(page)
        merged = other.journal()
        assert (merged.active_member_ids, merged.hosts) == (after.active_member_ids, after.hosts)
        assert set(merged.revoked) == set(after.revoked)
        assert merged.certificates == after.certificates
        assert merged.enrollment_open == after.enrollment_open
        assert_tables_match_merge_model(other, merged)
        assert resolve_conflicts(merged) == ()
        _assert_merge_converged(other)


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(ops, ops, ops, sizes, st.integers(0, 3))
def test_split_brain_merge_converges_with_any_page_sizes_and_repeated_pages(
    shared: list[Op], theirs: list[Op], ours: list[Op], counts: list[int], again: int
) -> None:
    with primary_and_standby_models() as (one, other):
        other.ahead_s = 9 * (again - 2)
        write_diverging_journals(one, other, shared, theirs, ours)
        brought: list[Sequence[UnreplicatedEntry]] = []
        for page in split_into_pages(one.orphans(), counts):
            other.merge_unreplicated_entries(page)
            brought.append(page)
            assert other.merge_unreplicated_entries(brought[again % len(brought)]) == ()
            assert_tables_match_merge_model(other, other.journal())
        replicate_until_caught_up(other.ledger, one.ledger)
        assert one.orphans() == []
        assert resolve_conflicts(other.journal()) == ()
        _assert_merge_converged(other)
        _assert_merge_lost_no_records(one, other)


def test_member_keeps_its_name_when_the_conflicting_member_is_revoked_on_a_later_page() -> None:
    """Unreplicated revocations are sent first, which matters when each entry is its own page."""
    with primary_and_standby_models() as (one, other):
        replicate_until_caught_up(one.ledger, other.ledger)
        one.write(member_joined("db", "a1"))
        one.write(
            *(facts.EnrollmentOpened(), facts.EnrollmentClosed()),
            make_member_revoked_record("a1", "db"),
        )
        other.ahead_s = 600
        other.promote_to_primary(2, "f2")
        other.write(member_joined("db", "a2"))
        replicate_until_caught_up(other.ledger, one.ledger)
        for orphan in one.orphans():
            other.merge_unreplicated_entries([orphan])
        owner = other.ledger.member_by_host("db")
        assert owner is not None
        assert owner.member_id == "a2"


def test_member_with_its_own_totp_code_stays_when_its_first_code_loses() -> None:
    """The host's first request awaited approval on the former primary, so it tried again."""
    with primary_and_standby_models() as (one, other):
        one.write(facts.TOTPStepUsed(1, KEYS[5]))
        other.ahead_s = -30
        other.promote_to_primary(2, "f2")
        other.perform_operations([("code", 0, 5), ("code", 1, 0)])
        replicate_until_caught_up(other.ledger, one.ledger)
        other.merge_unreplicated_entries(one.orphans())
        assert other.ledger.joined_with_already_spent_totp_code(KEYS[5])
        assert other.ledger.member_by_host("web1") is not None


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(st.lists(st.tuples(ops, ops, st.integers(0, 12)), min_size=2, max_size=4), sizes)
def test_journals_converge_when_new_split_brains_interrupt_a_merge(
    rounds: list[tuple[list[Op], list[Op], int]], counts: list[int]
) -> None:
    with primary_and_standby_models() as (one, other):
        one.ahead_s = -9
        primary, follower = (one, "f1"), (other, "f2")
        for number, (alone, after, brought) in enumerate(rounds):
            primary[0].perform_operations(alone)
            primary, follower = follower, primary
            primary[0].promote_to_primary(2 + number, primary[1])
            primary[0].merge_unreplicated_entries(primary[0].orphans())
            replicate_until_caught_up(primary[0].ledger, follower[0].ledger)
            primary[0].merge_unreplicated_entries(follower[0].orphans()[:brought])
            primary[0].perform_operations(after)
        last, first = primary[0], follower[0]
        replicate_until_caught_up(last.ledger, first.ledger)
        for page in split_into_pages(first.orphans(), counts):
            last.merge_unreplicated_entries(page)
        replicate_until_caught_up(last.ledger, first.ledger)
        assert (first.orphans(), last.orphans()) == ([], [])
        assert_tables_match_merge_model(last, last.journal())
        _assert_merge_converged(last)
        _assert_merge_lost_no_records(first, last)


def _assert_merge_converged(node: PartitionModelNode) -> None:
    """Assert that the merge has nothing left to revoke and the tables match the journal.

    Entries that a node merged before it was replaced as primary appear only once in the other
    journal. A replay of the whole journal may therefore report a false concurrent write, but it
    revokes no member.
    """
    assert [
        verdict.losing_member_id
        for verdict in resolve_conflicts(node.journal())
        if verdict.losing_member_id
    ] == []
    assert node.ledger.find_corrupt_derived_tables() == ()
    live = projection.dump_derived_tables(node.ledger._connection)
    node.ledger.rebuild_derived_tables()
    assert projection.dump_derived_tables(node.ledger._connection) == live
    assert node.ledger.verify_chain()[2] is None


def _assert_merge_lost_no_records(one: PartitionModelNode, other: PartitionModelNode) -> None:
    """Assert that every revocation and serial survived, and that nothing was merged twice."""
    model = other.journal()
    assert one.revoked | other.revoked <= set(model.revoked)
    known = {serial for held in model.certificates.values() for serial in held}
    assert one.serials | other.serials <= known
    adopted = [
        fact.origin.hash
        for _, fact in other.rows()
        if isinstance(fact, RecordMergedFromFormerPrimary)
    ]
    assert len(adopted) == len(set(adopted))

"""Rollover decision logic: phase transitions, member readiness, trust anchors and conflicts."""

from itertools import product

import pytest

from broker.common.errors import ConflictError
from broker.common.units import UnixSeconds
from broker.server.authority.keys.rollover_phases import (
    TRANSITIONS,
    MemberRolloverStatus,
    RolloverStep,
    TrustAnchors,
    check_rollover_can_finish,
    compute_member_offline_timeout_s,
    compute_updated_trust_anchors,
    get_next_rollover_phase,
    is_chain_outdated_for_trusted_roots,
    summarize_rollover_readiness,
)
from broker.server.cluster.replication.logic.conflict_resolution import (
    UnreplicatedEntry,
    find_ca_rollover_conflicts,
)
from broker.wire.authority.rollover import RolloverPhase
from broker.wire.journal.facts import (
    AnyFact,
    RecordOrigin,
    RolloverAborted,
    RolloverFinished,
    RolloverStarted,
)
from tests.support.ledger import merge_model

NOW = UnixSeconds(1_000_000)
OLD, NEW, OTHER = "0a" * 32, "0b" * 32, "0c" * 32
PHASES: tuple[RolloverPhase, ...] = ("none", "trusting", "switched")


def make_member_rollover_status(
    host: str, heard_s: int | None, *, ready: bool
) -> MemberRolloverStatus:
    """Return a member whose last heartbeat was `heard_s` seconds ago."""
    heard_at = None if heard_s is None else UnixSeconds(NOW - heard_s)
    return MemberRolloverStatus(host, heard_at, ready)


def is_newer_root(first: bytes, second: bytes) -> bool:
    """Compare fake roots, which are numbers: a higher number is a newer root."""
    return first > second


def test_next_phase_follows_transition_table_and_rejects_others_with_hint() -> None:
    for phase, step in product(PHASES, RolloverStep):
        if (phase, step) in TRANSITIONS:
            assert get_next_rollover_phase(phase, step) == TRANSITIONS[phase, step]
            continue
        with pytest.raises(ConflictError) as refused:
            get_next_rollover_phase(phase, step)
        assert refused.value.hint


def test_rollover_cannot_be_aborted_after_switch_to_new_ca() -> None:
    assert ("switched", RolloverStep.ABORT) not in TRANSITIONS


def test_member_that_trusts_the_new_root_counts_as_ready_while_offline() -> None:
    found = summarize_rollover_readiness(
        [make_member_rollover_status("pi", 10_000, ready=True)], NOW, 60
    )
    assert (found.ready, found.online_not_ready, found.offline_not_ready, found.members) == (
        1,
        (),
        (),
        1,
    )


def test_readiness_summary_lists_online_and_offline_unready_members_separately() -> None:
    members = [
        make_member_rollover_status("pi", 5, ready=False),
        make_member_rollover_status("ant", 61, ready=False),
        make_member_rollover_status("bee", None, ready=False),
        make_member_rollover_status("cow", 60, ready=False),
    ]
    found = summarize_rollover_readiness(members, NOW, 60)
    assert (found.online_not_ready, found.offline_not_ready) == (("cow", "pi"), ("ant", "bee"))


def test_time_until_member_counts_as_offline_grows_with_heartbeat_interval() -> None:
    assert compute_member_offline_timeout_s(1_000) == 60
    assert compute_member_offline_timeout_s(100_000) == 300


def test_check_finish_reports_all_blocking_hosts_at_once() -> None:
    found = summarize_rollover_readiness(
        [
            make_member_rollover_status("pi", 5, ready=False),
            make_member_rollover_status("ant", 5, ready=False),
        ],
        NOW,
        60,
    )
    with pytest.raises(ConflictError) as refused:
        check_rollover_can_finish(found, ("borea",))
    assert refused.value.detail == (
        "ant, pi do not trust the next root yet; standby borea lacks the next key"
    )


def test_check_finish_lists_at_most_ten_hosts() -> None:
    found = summarize_rollover_readiness(
        [make_member_rollover_status(f"m{n:03}", 5, ready=False) for n in range(12)], NOW, 60
    )
    with pytest.raises(ConflictError, match="m009 and 2 more do not"):
        check_rollover_can_finish(found, ())


def test_offline_members_do_not_block_rollover_finish() -> None:
    check_rollover_can_finish(
        summarize_rollover_readiness(
            [make_member_rollover_status("pi", 999, ready=False)], NOW, 60
        ),
        (),
    )


def test_trust_anchors_move_to_newer_root() -> None:
    held, offered = TrustAnchors(b"1", (b"2",)), TrustAnchors(b"2", (b"1",))
    assert compute_updated_trust_anchors(held, offered, is_newer_root) == offered


def test_trust_anchors_never_move_to_older_root() -> None:
    """The retiring key may have been stolen."""
    held = TrustAnchors(b"2", (b"1",))
    assert compute_updated_trust_anchors(held, TrustAnchors(b"1"), is_newer_root) == held
    assert compute_updated_trust_anchors(held, TrustAnchors(b"1", (b"3",)), is_newer_root) == held


def test_offered_trust_anchors_are_accepted_if_pinned_root_is_unchanged() -> None:
    for others in ((), (b"2",), (b"3",)):
        offered = TrustAnchors(b"1", others)
        assert (
            compute_updated_trust_anchors(TrustAnchors(b"1", (b"2",)), offered, is_newer_root)
            == offered
        )


@pytest.mark.parametrize(
    ("chain", "trusted", "left", "behind"),
    [
        ((), (OLD,), (), False),
        ((OLD,), (OLD,), (), False),
        ((OLD,), (OLD, NEW), (), True),
        ((OLD, NEW), (OLD, NEW), (), False),
        ((OLD, NEW), (NEW, OLD), (OLD,), True),
        ((NEW, OLD), (NEW, OLD), (OLD,), False),
        ((NEW, OLD), (OLD, NEW), (), False),
        ((NEW, OLD), (NEW,), (), True),
        ((OLD, NEW), (OLD,), (), True),
    ],
)
def test_chain_is_outdated_if_roots_differ_or_issuer_was_replaced(
    chain: tuple[str, ...], trusted: tuple[str, ...], left: tuple[str, ...], *, behind: bool
) -> None:
    assert is_chain_outdated_for_trusted_roots(chain, trusted, frozenset(left)) is behind


def make_unreplicated_entry(fact: AnyFact, row: int = 7) -> UnreplicatedEntry:
    """Return a journal entry that only a former primary has."""
    origin = RecordOrigin(
        term=3,
        sequence=row,
        node="borea",
        incarnation="ee",
        at=NOW,
        actor="ann",
        hash=f"{row:064x}",
    )
    return merge_model.make_unreplicated(origin, fact)


def make_rollover_started_record(pin: str) -> RolloverStarted:
    return RolloverStarted(b"root", b"issuing", pin, OLD, b"r", b"i", b"n", b"c")


def test_different_rollovers_on_both_sides_of_a_partition_conflict() -> None:
    (found,) = find_ca_rollover_conflicts(
        [make_unreplicated_entry(make_rollover_started_record(NEW))], lambda _pin: None, OTHER
    )
    assert (found.rule, found.subject) == ("rollover", NEW)
    assert "borea in term 3, row 7" in found.lost


def test_rollover_on_only_one_side_of_a_partition_does_not_conflict() -> None:
    steps = [
        make_unreplicated_entry(make_rollover_started_record(NEW), 7),
        make_unreplicated_entry(RolloverFinished(NEW, OLD), 8),
    ]
    assert not list(find_ca_rollover_conflicts(steps, lambda _pin: None, ""))


def test_former_primarys_ca_switch_conflicts_with_local_abort_of_that_rollover() -> None:
    steps = [make_unreplicated_entry(RolloverFinished(NEW, OLD))]
    (found,) = find_ca_rollover_conflicts(steps, lambda _pin: "aborted", "")
    assert found.kept == "here: aborted"


def test_same_ca_switch_on_both_sides_of_partition_does_not_conflict() -> None:
    steps = [make_unreplicated_entry(RolloverFinished(NEW, OLD))]
    assert not list(find_ca_rollover_conflicts(steps, lambda _pin: "switched", NEW))
    assert not list(find_ca_rollover_conflicts(steps, lambda _pin: "retired", ""))


def test_former_primarys_rollover_abort_is_ignored_after_local_switch_to_new_ca() -> None:
    assert not list(
        find_ca_rollover_conflicts(
            [make_unreplicated_entry(RolloverAborted(NEW))], lambda _pin: "switched", NEW
        )
    )

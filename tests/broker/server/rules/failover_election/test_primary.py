"""Election rules for a primary: when it steps down, and when it must probe before serving.

A "pending" primary has restarted or been suspended, and does not serve until it knows that it was
not replaced. A "rival" is another node that claims to be primary. A "caretaker" is a primary that
is cut off from its peers and accepts only some writes.
"""

import pytest
from msgspec.structs import replace

from broker.common.units import Millis
from broker.server.rules.failover_election.inputs import (
    JournalTermAndSequence,
    PeerObservation,
    PersistedElectionState,
)
from broker.server.rules.failover_election.phases import Phase, TransitionReason
from tests.broker.server.rules.failover_election.harness import ElectionHarness, beat, claim


def primary(host: str = "b", term: int = 3, **more: bool) -> ElectionHarness:
    """Return a harness for a serving primary.

    With `alone=True` it is a caretaker: it took over in a two-node mesh and may not enroll hosts.
    """
    phase = Phase.CARETAKING if more.get("alone") else Phase.SERVING
    state = PersistedElectionState(phase, term, term, host, term, alone=bool(more.get("alone")))
    node = ElectionHarness(host, phase, standing=state)
    node.inputs = replace(node.inputs, version=JournalTermAndSequence(term, 10))
    node.tick()
    return node


@pytest.mark.parametrize("way", ["beat", "head", "hello", "highest", "outside"])
def test_primary_steps_down_immediately_on_any_evidence_of_higher_term(way: str) -> None:
    node = primary()
    if way == "beat":
        node.deliver_peer_message("m", beat("c", 1, term=4))
    elif way == "head":
        node.deliver_journal_head(4, 1)
    elif way == "hello":
        node.deliver_peer_message("c", report=claim("c", "primary", term=4))
    elif way == "highest":
        node.deliver_peer_message("c", report=claim("c", term=1, highest_term=4))
    else:
        node.deliver_peer_message("m", beat("b", 1, term=4))
    assert node.get_election_phase() is Phase.FOLLOWING
    assert not node.election.is_serving_as_primary
    assert node.get_phase_change_reasons() == [TransitionReason.OUTRANKED]


def test_primary_ignores_rival_with_lower_term() -> None:
    node = primary()
    node.deliver_peer_message("a", beat("a", 1, term=2), report=claim("a", "primary", term=2))
    node.deliver_peer_message("a", beat("a", 2, term=2), report=claim("a", "primary", term=2))
    assert node.get_election_phase() is Phase.SERVING
    assert node.effects == []


def test_primary_follows_a_node_that_reports_being_primary_in_a_higher_term() -> None:
    node = primary()
    node.deliver_peer_message("c", report=claim("c", "primary", term=4))
    assert node.election.leader is not None
    assert (node.election.leader.host, node.election.leader.term) == ("c", 4)


def test_higher_ranked_of_two_primaries_in_one_term_stays_primary_in_a_new_term() -> None:
    better, worse = primary("a"), primary("b")
    better.deliver_peer_message("b", report=claim("b", "primary", term=3))
    worse.deliver_peer_message("a", report=claim("a", "primary", term=3))
    assert worse.get_election_phase() is Phase.FOLLOWING
    assert better.get_election_phase() is Phase.SERVING
    assert better.election.term == 4


def test_primary_does_not_step_down_for_relayed_same_term_heartbeats() -> None:
    """A rival primary's heartbeats relayed by a member do not prove that the rival is alive.

    The member may have held them since before their sender died.
    """
    node = primary("b")
    for number in (7, 7, 6, 8, 9):
        node.deliver_peer_message("m", beat("a", number, term=3))
    assert node.phase_and_term() == (Phase.SERVING, 3)


def test_higher_ranked_primary_wins_on_relayed_heartbeats_from_a_same_term_rival() -> None:
    better, worse = primary("a"), primary("b")
    better.deliver_peer_message("m", beat("b", 7, term=3))
    better.deliver_peer_message("m", beat("b", 8, term=3))
    assert better.phase_and_term() == (Phase.SERVING, 4)
    worse.deliver_peer_message("m", beat("a", 8, term=4))
    assert worse.get_election_phase() is Phase.FOLLOWING


def test_primary_keeps_serving_when_rival_resigns() -> None:
    node = primary("b")
    node.deliver_peer_message("a", beat("a", 7, term=3))
    node.deliver_peer_message("a", beat("a", 8, term=3, left=True), report=claim("a", term=3))
    assert node.get_election_phase() is Phase.SERVING


def test_serving_primary_starts_a_new_term_when_a_rival_primary_is_not_yet_serving() -> None:
    node = primary("b")
    node.deliver_peer_message("a", report=claim("a", "primary", term=3, serving=False))
    assert node.get_election_phase() is Phase.SERVING
    assert node.election.term == 4


def test_pending_primary_yields_only_to_a_higher_ranked_rival_in_the_same_term() -> None:
    """Of two primaries in one term, the higher-ranked one wins and starts a new term.

    It needs the new term because both may have used the same journal sequence numbers.
    """
    state = PersistedElectionState(Phase.PENDING, 3, 3, "b", 3)
    worse = ElectionHarness("b", Phase.PENDING, standing=state, away_ms=None)
    worse.deliver_peer_message("a", report=claim("a", "primary", term=3, serving=False))
    assert worse.get_election_phase() is Phase.FOLLOWING
    better = ElectionHarness("b", Phase.PENDING, standing=state, away_ms=None)
    better.deliver_peer_message("c", report=claim("c", "primary", term=3))
    assert better.get_election_phase() is Phase.PENDING
    better.wait(12)
    assert better.get_election_phase() is Phase.SERVING
    assert better.election.term == 4


def test_term_claimed_by_two_primaries_is_remembered_across_restart() -> None:
    """Even after a quick restart, the broker must not continue in the old term."""
    node = ElectionHarness(
        "b",
        Phase.PENDING,
        standing=PersistedElectionState(Phase.PENDING, 3, 3, "b", 3),
        away_ms=None,
    )
    node.deliver_peer_message("c", report=claim("c", "primary", term=3))
    restarted = ElectionHarness(
        "b", Phase.PENDING, standing=node.election.persisted_state, away_ms=0
    )
    assert restarted.get_election_phase() is Phase.PENDING
    restarted.wait(30)
    assert restarted.election.term == 4


def test_primary_steps_down_when_ca_key_is_locked() -> None:
    node = primary()
    node.set_promotion_blocker("locked")
    node.tick()
    assert node.get_phase_change_reasons() == [TransitionReason.LOCKED]


def test_only_ca_key_holder_stays_primary_when_its_ca_key_is_locked() -> None:
    node = ElectionHarness("a", Phase.SERVING, holders="a")
    node.set_promotion_blocker("locked")
    node.tick()
    assert node.get_election_phase() is Phase.SERVING


@pytest.mark.parametrize("away_ms", [None, 15_001])
def test_restarted_primary_waits_12_seconds_before_serving(away_ms: int | None) -> None:
    node = ElectionHarness("a", Phase.SERVING, away_ms=away_ms)
    assert node.get_election_phase() is Phase.PENDING
    assert node.election.role == "primary"
    assert node.election.restriction(node.inputs, node.time).startswith("pending")
    node.wait(11)
    assert not node.election.is_serving_as_primary
    node.wait(1)
    assert node.get_phase_change_reasons() == [TransitionReason.SETTLED]


def test_primary_restarted_within_half_the_grace_period_serves_immediately() -> None:
    assert ElectionHarness("a", Phase.SERVING, away_ms=14_000).get_election_phase() is Phase.SERVING


def test_pending_primary_serves_once_all_ca_key_holders_send_fresh_role_reports() -> None:
    """A resumed primary serves again only after fresh role reports from all of its standbys.

    Messages that may have been buffered while the primary was paused do not count.
    """
    node = ElectionHarness("a", Phase.SERVING, away_ms=None)
    node.deliver_peer_message("b", report=claim("b"))
    node.deliver_peer_message("c", report=claim("c"))
    node.wait(5)
    assert node.get_election_phase() is Phase.PENDING
    node.deliver_peer_message("b", report=claim("b"))
    node.deliver_peer_message("c", report=claim("c"))
    node.wait(1)
    assert node.get_election_phase() is Phase.SERVING


def test_pending_primary_waits_the_full_grace_period_if_it_has_not_probed_its_peers() -> None:
    node = ElectionHarness("a", Phase.SERVING, away_ms=None)
    for _ in range(29):
        node.now += 1_000
        node.tick()
    assert node.get_election_phase() is Phase.PENDING
    node.now += 1_000
    node.tick()
    assert node.get_election_phase() is Phase.SERVING


def test_pending_primary_steps_down_on_higher_term() -> None:
    node = ElectionHarness("a", Phase.SERVING, away_ms=None)
    node.deliver_peer_message("m", beat("b", 1, term=2))
    assert node.get_phase_change_reasons() == [TransitionReason.OUTRANKED]


def test_primary_stops_serving_after_a_gap_between_its_timer_ticks() -> None:
    """After SIGSTOP or suspend, a primary cannot know whether it was replaced."""
    node = primary()
    node.now += 15_001
    node.tick()
    assert node.get_election_phase() is Phase.PENDING


def test_primary_keeps_serving_after_a_pause_of_half_the_grace_period() -> None:
    node = primary()
    node.now += 15_000
    node.tick()
    assert node.get_election_phase() is Phase.SERVING


def test_write_is_blocked_after_pause_even_before_first_tick() -> None:
    """A node that may have been replaced must not serve a buffered request."""
    node = primary()
    assert node.election.write_blocker(node.inputs, node.time) == ""
    node.now += 15_001
    assert node.election.write_blocker(node.inputs, node.time).startswith("pending")
    node.deliver_peer_message("m")
    assert node.get_election_phase() is Phase.PENDING


def test_second_process_pause_restarts_the_wait_before_a_primary_serves_again() -> None:
    node = ElectionHarness("a", Phase.SERVING, away_ms=None)
    node.wait(2)
    node.now += 60_000
    node.wait(11)
    assert node.get_election_phase() is Phase.PENDING


def test_only_ca_key_holder_serves_without_waiting_to_hear_from_peers() -> None:
    node = ElectionHarness("a", Phase.SERVING, holders="a", away_ms=None)
    node.tick()
    assert node.get_election_phase() is Phase.SERVING


def test_restarted_primary_behind_the_announced_journal_head_starts_a_new_term() -> None:
    """Members must never see a rollback or a reused sequence number."""
    node = ElectionHarness("a", Phase.SERVING, away_ms=None)
    node.deliver_journal_head(1, 15)
    node.wait(12)
    assert node.election.term == 2
    assert node.inputs.version > JournalTermAndSequence(1, 15)


def test_primary_behind_the_announced_journal_head_blocks_writes_until_a_new_term() -> None:
    node = primary()
    node.deliver_journal_head(3, 15)
    assert "rows that this host lacks" in node.election.write_blocker(node.inputs, node.time)
    node.wait(29)
    assert node.election.term == 3
    node.wait(1)
    assert node.election.term == 4
    assert node.election.write_blocker(node.inputs, node.time) == ""


def test_primary_restored_from_backup_waits_a_grace_period_then_starts_a_new_term() -> None:
    """Other nodes may hold journal entries newer than the backup and need time to report them."""
    state = PersistedElectionState(Phase.SERVING, 3, 3, "a", 3, contested=True)
    node = ElectionHarness("a", Phase.SERVING, standing=state, away_ms=0)
    for _ in range(29):
        node.deliver_peer_message("b", report=claim("b"))
        node.deliver_peer_message("c", report=claim("c"))
        node.wait(1)
    assert node.get_election_phase() is Phase.PENDING
    node.wait(1)
    assert (node.get_election_phase(), node.election.term) == (Phase.SERVING, 4)
    assert not node.election.persisted_state.contested


def test_journal_conflict_starts_a_new_term_on_a_primary_but_not_on_a_standby() -> None:
    node = primary()
    node.apply_effects(node.election.start_new_term("c has row 12 of this term"))
    assert node.election.term == 4
    standby = ElectionHarness("b")
    assert standby.election.start_new_term("anything") == ()


def test_isolated_primary_enters_caretaker_mode_but_can_still_write() -> None:
    node = primary()
    node.deliver_peer_message("m")
    assert node.election.restriction(node.inputs, node.time) == "full"
    node.wait(31)
    assert node.election.restriction(node.inputs, node.time).startswith("isolated")
    assert node.election.write_blocker(node.inputs, node.time) == ""


def test_primary_leaves_caretaker_mode_when_its_peer_reports_being_a_standby() -> None:
    node = primary("b", alone=True)
    node.deliver_peer_message("a", report=claim("a", "primary", term=2))
    assert node.get_election_phase() is Phase.CARETAKING
    node.deliver_peer_message("a", report=claim("a", term=2))
    assert node.get_phase_change_reasons() == [TransitionReason.CONFIRMED]
    assert node.election.restriction(node.inputs, node.time) == "full"


def test_primary_in_a_new_term_leaves_caretaker_mode_on_the_next_peer_message() -> None:
    node = primary("a", alone=True)
    node.deliver_peer_message("b", beat("b", 1, term=3))
    node.deliver_peer_message("b", beat("b", 2, term=3), report=claim("b", term=3))
    assert node.phase_and_term() == (Phase.CARETAKING, 4)
    node.deliver_peer_message("b", report=claim("b", term=3))
    assert node.get_election_phase() is Phase.SERVING


def test_operator_confirmation_lifts_caretaker_mode_until_the_peer_is_reachable_again() -> None:
    node = primary("b", alone=True)
    node.election.end_restricted_primary_mode("the operator")
    assert node.election.restriction(node.inputs, node.time) == "full"
    assert node.election.persisted_state.vouched
    node.deliver_peer_message("a", report=claim("a", term=2))
    node.wait(31)
    assert node.election.restriction(node.inputs, node.time).startswith("isolated")


def test_primary_stays_in_caretaker_mode_after_restart() -> None:
    state = primary("b", alone=True).election.persisted_state
    node = ElectionHarness("b", Phase.CARETAKING, standing=state, away_ms=None)
    node.wait(12)
    assert node.get_phase_change_reasons() == [TransitionReason.SETTLED_ALONE]


def test_resigned_primary_takes_over_again_if_its_successor_does_not_in_time() -> None:
    node = primary("a")
    node.election.step_down_voluntarily(beat("a", 9, term=3, left=True, to="b"), node.time)
    assert node.get_election_phase() is Phase.FOLLOWING
    node.wait(9, peer="m")
    assert not node.promotions()
    node.wait(1, peer="m")
    assert node.promotions()


def test_primary_hands_over_only_to_promotable_standby_that_requested_it() -> None:
    node = primary()
    node.deliver_peer_message("c", report=claim("c", called=True, promotable=False))
    assert node.get_handover_successors() == []
    node.deliver_peer_message("c", report=claim("c", called=True))
    assert node.get_handover_successors() == ["c"]


def test_primary_does_not_fail_back_to_returning_former_primary() -> None:
    """A higher-ranked node that returns with an older term changes nothing."""
    node = primary("b", term=3)
    node.deliver_peer_message("a", beat("a", 1, term=1), report=claim("a", "primary", term=1))
    node.deliver_peer_message("a", report=claim("a", term=1))
    node.wait(60, peer="a")
    assert node.get_election_phase() is Phase.SERVING
    assert node.effects == []


def test_election_inputs_contain_no_wall_clock_time() -> None:
    """Election inputs have no wall clock fields, so clock jumps cannot affect an election."""
    fields = {*PeerObservation.__struct_fields__, *ElectionHarness().inputs.__struct_fields__}
    assert not {name for name in fields if "wall" in name or name.endswith("_at")}
    assert ElectionHarness().election.silent_ms(Millis(0)) == 0


def test_member_can_become_standby_and_member_again() -> None:
    node = ElectionHarness("b", Phase.MEMBER)
    assert node.election.explain_unready_standby(node.inputs) == "its phase is member"
    node.election.become_standby(node.time)
    assert node.get_election_phase() is Phase.FOLLOWING
    node.election.demote_to_plain_member()
    assert node.get_election_phase() is Phase.MEMBER


def test_member_follows_primary_and_never_takes_over() -> None:
    node = ElectionHarness("m", Phase.MEMBER)
    node.deliver_peer_message("b", beat("b", 1, term=2))
    assert node.election.leader is not None
    assert node.election.leader.host == "b"
    node.wait(600, peer="c")
    assert node.promotions() == []
    assert node.get_election_phase() is Phase.MEMBER


def test_primary_ignores_delayed_handover_request() -> None:
    """A standby's request to become primary counts only if it is provably recent.

    It must echo a recent heartbeat of the primary, or be the reply to a probe.
    """
    node = ElectionHarness("a", Phase.SERVING)
    node.election.record_own_heartbeat(beat("a", 1, at_s=5))
    node.wait(60, peer="m")
    node.election.record_own_heartbeat(beat("a", 13, at_s=65))
    wanted = claim("b", called=True)
    node.deliver_peer_message("b", report=wanted)
    node.deliver_peer_message("b", beat("a", 1, at_s=5), report=wanted)
    assert node.get_handover_successors() == []
    node.deliver_peer_message("b", beat("a", 13, at_s=65), report=wanted)
    node.deliver_peer_message("b", report=wanted, is_reply=True)
    assert node.get_handover_successors() == ["b", "b"]

"""Election rules for a standby: detecting a dead primary, and when it may take over.

The "silence timer" measures the time since the last evidence that the primary is alive. The standby
takes over when that exceeds the grace period.
"""

import pytest
from msgspec.structs import replace

from broker.server.rules.failover_election.inputs import (
    ElectionConfig,
    JournalTermAndSequence,
    PersistedElectionState,
)
from broker.server.rules.failover_election.phases import Phase, TransitionReason
from tests.broker.server.rules.failover_election.harness import (
    CONFIG,
    TIMING,
    ElectionHarness,
    beat,
    claim,
)


def test_newer_primary_heartbeat_resets_the_silence_timer_even_when_relayed() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("m", beat("a", 1))
    node.wait(20, peer="m")
    node.deliver_peer_message("m", beat("a", 2))
    assert node.election.silent_ms(node.time) == 0


def test_replayed_heartbeat_does_not_reset_silence_timer() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("m", beat("a", 5))
    node.deliver_peer_message("m", beat("a", 6))
    node.wait(20, peer="m")
    node.deliver_peer_message("m", beat("a", 6))
    node.deliver_peer_message("m", beat("a", 5))
    assert node.election.silent_ms(node.time) == 20_000


def test_first_heartbeat_in_known_term_does_not_reset_silence_timer() -> None:
    """The first heartbeat could be of any age; only a later one proves the primary is alive."""
    node = ElectionHarness()
    node.wait(20, peer="m")
    node.deliver_peer_message("m", beat("a", 5))
    assert node.election.silent_ms(node.time) == 20_000


def test_first_heartbeat_of_higher_term_resets_silence_timer() -> None:
    node = ElectionHarness()
    node.wait(20, peer="m")
    node.deliver_peer_message("m", beat("c", 1, term=2))
    assert node.election.silent_ms(node.time) == 0
    assert node.election.leader is not None
    assert node.election.leader.host == "c"


def test_heartbeat_from_older_term_does_not_reset_silence_timer() -> None:
    node = ElectionHarness(standing=PersistedElectionState(Phase.FOLLOWING, 0, 2, "c", 2))
    node.deliver_peer_message("m", beat("a", 1))
    node.wait(20, peer="m")
    node.deliver_peer_message("m", beat("a", 2))
    assert node.election.silent_ms(node.time) == 20_000


def test_seen_heartbeats_are_remembered_across_restart() -> None:
    before = ElectionHarness()
    before.deliver_peer_message("m", beat("a", 7))
    before.deliver_peer_message("m", beat("a", 8))
    after = ElectionHarness(standing=before.election.persisted_state)
    after.wait(20, peer="m")
    after.deliver_peer_message("m", beat("a", 7))
    after.deliver_peer_message("m", beat("a", 8))
    assert after.election.silent_ms(after.time) == 20_000


def test_role_report_from_serving_primary_resets_silence_timer() -> None:
    node = ElectionHarness()
    node.wait(20, peer="m")
    node.deliver_peer_message("a", report=claim("a", "primary"))
    assert node.election.silent_ms(node.time) == 0


def test_delayed_role_report_from_a_resigned_primary_does_not_prevent_takeover() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", beat("a", 1))
    node.deliver_peer_message("a", beat("a", 2, left=True, to="b"))
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.tick()
    assert [promotion.cause for promotion in node.promotions()] == ["handover"]


def test_standby_suspects_primary_after_three_silent_ticks_and_recovers() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(14)
    assert node.get_election_phase() is Phase.FOLLOWING
    node.wait(1)
    assert node.get_election_phase() is Phase.SUSPECTING
    node.deliver_peer_message("a", report=claim("a", "primary"))
    assert node.get_phase_change_reasons() == [TransitionReason.SILENCE, TransitionReason.LIFE]


def test_standby_takes_over_without_a_grace_period_when_the_primary_resigns() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", beat("a", 1))
    node.deliver_peer_message("a", beat("a", 2, left=True))
    node.tick()
    assert [promotion.term for promotion in node.promotions()] == [2]


def test_successor_named_in_resignation_takes_over_before_other_standbys() -> None:
    chosen, other = ElectionHarness("c"), ElectionHarness("b")
    for node in (chosen, other):
        node.deliver_peer_message("a", beat("a", 1))
        node.deliver_peer_message("a", beat("a", 2, left=True, to="c"))
        node.tick()
    assert chosen.promotions()
    assert not other.promotions()
    other.wait(10, peer="m")
    assert other.promotions()


def test_resignation_in_an_earlier_term_does_not_skip_a_later_grace_period() -> None:
    node = ElectionHarness("b")
    node.deliver_peer_message("a", beat("a", 1))
    node.deliver_peer_message("a", beat("a", 2, left=True))
    node.deliver_peer_message("c", report=claim("c", highest_term=2))
    node.wait(29, peer="m")
    assert not node.promotions()


def test_standby_with_promotion_request_takes_over_when_named_as_successor() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", beat("a", 1))
    node.election.request_promotion(node.time)
    node.deliver_peer_message("a", beat("a", 2, left=True, to="b"))
    node.tick()
    assert node.promotions()


def test_highest_ranked_standby_takes_over_after_the_grace_period() -> None:
    node = ElectionHarness("b")
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(29, peer="m")
    assert not node.promotions()
    node.wait(1, peer="m")
    assert [promotion.cause for promotion in node.promotions()] == ["silence"]


def test_each_higher_ranked_standby_delays_takeover_by_one_stagger_interval() -> None:
    node = ElectionHarness("c")
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(39, peer="m")
    assert not node.promotions()
    node.wait(1, peer="m")
    assert node.promotions()


def test_standby_that_is_not_promotable_does_not_delay_the_next_standby() -> None:
    node = ElectionHarness("c")
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(10, peer="m")
    node.deliver_peer_message("b", report=claim("b", promotable=False))
    node.wait(20, peer="m")
    assert node.promotions()


def test_standby_that_regains_promotability_delays_takeover_by_the_next_standby() -> None:
    node = ElectionHarness("c")
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(10, peer="m")
    node.deliver_peer_message("b", report=claim("b", promotable=False))
    node.deliver_peer_message("b", report=claim("b"))
    node.wait(29, peer="m")
    assert not node.promotions()


@pytest.mark.parametrize("why", ["locked", "the clock is 90 s off", "the ledger is damaged"])
def test_standby_that_is_not_ready_does_not_take_over_and_reports_why(why: str) -> None:
    node = ElectionHarness()
    node.set_promotion_blocker(why)
    node.wait(120, peer="m")
    assert not node.promotions()
    assert node.get_blocked_takeover_reasons() == {why}
    assert node.election.explain_unready_standby(node.inputs) == why


def test_standby_behind_the_highest_published_journal_head_does_not_take_over() -> None:
    node = ElectionHarness()
    node.deliver_journal_head(1, 11)
    node.deliver_journal_head(1, 9)
    node.wait(60, peer="m")
    assert not node.promotions()
    assert node.get_blocked_takeover_reasons() == {"lagging: row 10 of 11"}
    node.inputs = replace(node.inputs, version=JournalTermAndSequence(1, 11))
    node.wait(1, peer="m")
    assert node.promotions()


def test_highest_seen_journal_head_and_term_survive_restart() -> None:
    node = ElectionHarness()
    node.deliver_journal_head(1, 99)
    node.deliver_peer_message("c", report=claim("c", highest_term=7))
    restarted = ElectionHarness(standing=node.election.persisted_state)
    assert restarted.election.highest_head == JournalTermAndSequence(1, 99)
    assert restarted.election.highest_term == 7


def test_stored_heartbeats_are_bounded_and_oldest_terms_are_evicted() -> None:
    node = ElectionHarness()
    for term in range(1, 20):
        node.deliver_peer_message("m", beat(f"host-{term:02}", 1, term=term))
    assert sorted(node.election.beats) == [f"host-{term:02}" for term in range(12, 20)]


def test_standby_cut_off_from_all_peers_does_not_take_over() -> None:
    node = ElectionHarness()
    node.wait(300)
    assert not node.promotions()
    assert any(why.startswith("isolated") for why in node.get_blocked_takeover_reasons())


@pytest.mark.parametrize("first", ["m", "c", "a"])
def test_silence_timer_resets_when_isolation_ends(first: str) -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(40)
    node.deliver_peer_message(first)
    node.tick()
    assert node.election.silent_ms(node.time) == 0
    node.wait(29, peer="m")
    assert not node.promotions()
    node.wait(1, peer="m")
    assert [promotion.cause for promotion in node.promotions()] == ["silence"]


def test_silence_timer_resets_after_isolation_shorter_than_grace() -> None:
    """When a standby regains contact with any peer, it restarts its wait for the primary.

    Otherwise a 29 s outage would leave the primary one second to be heard.
    """
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(16)
    node.deliver_peer_message("m")
    assert node.election.silent_ms(node.time) == 0


def test_long_member_heartbeat_interval_is_not_mistaken_for_isolation() -> None:
    node = ElectionHarness(rules=ElectionConfig(replace(TIMING, beat_ms=20_000)))
    for _ in range(3):
        node.wait(20)
        node.deliver_peer_message("m")
        node.tick()
    assert [promotion.cause for promotion in node.promotions()] == ["silence"]


def test_standby_that_hears_only_the_primary_counts_as_isolated() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(60, peer="a")
    assert not node.promotions()
    assert any(why.startswith("isolated") for why in node.get_blocked_takeover_reasons())
    node.deliver_peer_message("m")
    node.tick()
    (promotion,) = node.promotions()
    assert promotion.evidence.endswith("(confirmed by m)")


def test_any_reply_from_serving_primary_resets_silence_timer() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(20, peer="m")
    node.deliver_peer_message("c", is_reply=True)
    assert node.election.silent_ms(node.time) == 20_000
    node.deliver_peer_message("a", is_reply=True)
    assert node.election.silent_ms(node.time) == 0
    node.wait(20, peer="m")
    node.deliver_peer_message("a", report=claim("a", "primary", serving=False))
    node.deliver_peer_message("a", is_reply=True)
    assert node.election.silent_ms(node.time) == 20_000


def test_member_identifies_the_primary_from_leader_heartbeats_and_not_from_replies() -> None:
    """A member follows the node whose signed heartbeats it receives, not one that merely replies.

    Members get no role reports, so counting replies would keep them following a former primary.
    """
    node = ElectionHarness("m", Phase.MEMBER)
    node.deliver_peer_message("a", beat("a", 1))
    for number in range(1, 6):
        node.wait(5)
        node.deliver_peer_message("a", is_reply=True)
        node.deliver_peer_message("b", beat("b", number), is_reply=True)
    assert node.election.leader is not None
    assert node.election.leader.host == "b"


def test_replayed_reply_does_not_reset_silence_timer() -> None:
    """An attacker with a dead primary's certificate could replay its last replies."""
    node = ElectionHarness()
    node.deliver_peer_message("a", beat("a", 2), is_reply=True)
    for _ in range(4):
        node.wait(5, peer="m")
        node.deliver_peer_message("a", beat("a", 2), is_reply=True)
    assert node.election.silent_ms(node.time) == 20_000


def test_standby_takes_over_when_primary_reports_it_is_not_serving() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    for _ in range(6):
        node.wait(5)
        node.deliver_peer_message("a", report=claim("a", "primary", serving=False))
    node.tick()
    assert [promotion.cause for promotion in node.promotions()] == ["silence"]


def test_age_of_a_delayed_heartbeat_is_measured_from_when_it_was_signed() -> None:
    node = ElectionHarness()
    for number in range(1, 4):
        node.deliver_peer_message("a", beat("a", number, at_s=5 * number))
        node.wait(5, peer="m")
    node.wait(20, peer="m")
    assert node.get_election_phase() is Phase.SUSPECTING
    node.deliver_peer_message("m", beat("a", 4, at_s=17))
    assert node.get_election_phase() is Phase.SUSPECTING
    assert node.election.silent_ms(node.time) > 15_000
    node.wait(15, peer="m")
    assert node.promotions()


def test_age_of_a_delayed_role_report_is_taken_from_the_heartbeat_sent_with_it() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", beat("a", 1, at_s=5))
    node.wait(25, peer="m")
    node.deliver_peer_message("a", beat("a", 2, at_s=6), report=claim("a", "primary"))
    assert node.election.silent_ms(node.time) > 15_000
    node.deliver_peer_message(
        "a", beat("a", 2, at_s=6), report=claim("a", "primary"), is_reply=True
    )
    assert node.election.silent_ms(node.time) == 0


def test_heartbeat_relayed_by_member_is_not_treated_as_delayed() -> None:
    """A primary's heartbeat relayed by a member counts as fresh despite the relay's delay.

    Relaying adds up to two member heartbeat intervals.
    """
    node = ElectionHarness(rules=ElectionConfig(replace(TIMING, beat_ms=10_000)))
    node.deliver_peer_message("a", beat("a", 1, at_s=5))
    for number in range(2, 12):
        node.wait(10)
        node.deliver_peer_message("m", beat("a", number, at_s=5 + 10 * (number - 1) - 14))
        assert node.election.silent_ms(node.time) == 0


def test_heartbeats_with_lagging_uptime_timestamps_do_not_trigger_takeover() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", beat("a", 1, at_s=100))
    for number in range(2, 60):
        node.wait(5, peer="m")
        node.deliver_peer_message("a", beat("a", number, at_s=80 + 5 * number))
    assert not node.promotions()
    assert node.election.silent_ms(node.time) == 0


def test_standby_is_isolated_when_peers_fall_silent_along_with_primary() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.wait(12, peer="m")
    node.wait(19)
    assert not node.promotions()
    assert any(why.startswith("isolated") for why in node.get_blocked_takeover_reasons())


def test_silence_timer_resets_after_the_standby_itself_was_paused() -> None:
    node = ElectionHarness()
    node.wait(1, peer="m")
    node.now += 600_000
    node.deliver_peer_message("m")
    node.tick()
    node.wait(29, peer="m")
    assert not node.promotions()
    node.wait(1, peer="m")
    assert node.promotions()


def test_resignation_received_before_pause_does_not_trigger_takeover() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", beat("a", 1))
    node.deliver_peer_message("a", beat("a", 2, left=True, to="b"))
    node.now += 600_000
    node.deliver_peer_message("m")
    node.tick()
    assert not node.promotions()


def test_promotion_uses_term_above_all_known_terms() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("c", report=claim("c", highest_term=7))
    node.inputs = replace(node.inputs, version=JournalTermAndSequence(9, 10))
    node.wait(40, peer="m")
    assert [promotion.term for promotion in node.promotions()] == [10]
    assert node.election.term == 10
    assert "no heartbeat from a" in node.promotions()[0].evidence


def test_witnessed_mode_takes_over_only_after_contact_with_a_non_standby_member() -> None:
    node = ElectionHarness(rules=ElectionConfig(TIMING, mode="witnessed", witnesses=1))
    node.wait(60, peer="c")
    assert not node.promotions()
    assert node.get_blocked_takeover_reasons() == {"0 of 1 witnesses"}
    node.deliver_peer_message("m")
    node.tick()
    assert node.promotions()


def test_manual_mode_takes_over_only_on_operator_request() -> None:
    node = ElectionHarness(rules=ElectionConfig(TIMING, mode="manual"))
    node.deliver_peer_message("a", beat("a", 1))
    node.deliver_peer_message("a", beat("a", 2, left=True))
    node.wait(300, peer="m")
    assert node.get_election_phase() is Phase.SUSPECTING
    assert node.get_blocked_takeover_reasons() == {"failover.mode is manual"}
    node.election.request_promotion(node.time)
    node.tick()
    assert [promotion.cause for promotion in node.promotions()] == ["operator"]


def test_standby_in_two_node_mesh_takes_over_as_caretaker() -> None:
    """The standby cannot distinguish a dead primary from a network partition."""
    node = ElectionHarness(holders="ab", members=0)
    node.wait(30)
    assert [promotion.caretaker for promotion in node.promotions()] == [True]
    assert node.get_election_phase() is Phase.CARETAKING
    assert node.election.is_serving_as_primary
    assert node.election.restriction(node.inputs, node.time).startswith("caretaker")


@pytest.mark.parametrize(("choice", "phase"), [("wait", "suspecting"), ("take-over", "serving")])
def test_takeover_in_a_two_node_mesh_follows_the_configured_policy(choice: str, phase: str) -> None:
    config = replace(CONFIG, lone_pair=choice)
    node = ElectionHarness(holders="ab", members=0, rules=config)
    node.wait(60)
    assert node.get_election_phase() == phase


def test_requested_promotion_waits_until_primary_is_silent() -> None:
    node = ElectionHarness()
    node.deliver_peer_message("a", report=claim("a", "primary"))
    node.election.request_promotion(node.time)
    node.wait(14, peer="m")
    assert not node.promotions()
    node.wait(1, peer="m")
    assert [promotion.cause for promotion in node.promotions()] == ["operator"]


def test_forced_promotion_overrides_replication_lag_but_not_a_locked_ca_key() -> None:
    node = ElectionHarness()
    node.deliver_journal_head(1, 99)
    node.set_promotion_blocker("locked")
    node.election.request_promotion(node.time, force=True)
    node.tick()
    assert not node.promotions()
    node.set_promotion_blocker("")
    node.tick()
    assert node.promotions()


def test_standby_follows_the_higher_ranked_of_two_primaries_until_that_one_is_silent() -> None:
    node = ElectionHarness("d", holders="abcd")
    node.deliver_peer_message("b", report=claim("b", "primary", term=2))
    node.deliver_peer_message("c", report=claim("c", "primary", term=2))
    assert node.election.leader is not None
    assert node.election.leader.host == "b"
    for _ in range(4):
        node.wait(5)
        node.deliver_peer_message("c", report=claim("c", "primary", term=2))
    assert node.election.leader.host == "c"


def test_max_takeover_wait_is_reported_only_while_there_is_no_primary() -> None:

    def max_takeover_wait_s(node: ElectionHarness) -> int | None:
        vacant_ms = node.election.get_max_wait_until_takeover_ms(node.inputs, node.time)
        return None if vacant_ms is None else vacant_ms // 1000

    deposed = ElectionHarness("a", standing=PersistedElectionState(Phase.FOLLOWING, 1, 1, "a", 1))
    deposed.set_promotion_blocker("locked")
    assert max_takeover_wait_s(deposed) == 50
    deposed.wait(20, peer="m")
    assert max_takeover_wait_s(deposed) == 30
    deposed.wait(40, peer="m")
    assert max_takeover_wait_s(deposed) == 0
    follower = ElectionHarness("b")
    follower.deliver_peer_message("a", report=claim("a", "primary"))
    assert max_takeover_wait_s(follower) is None
    follower.wait(20, peer="m")
    assert max_takeover_wait_s(follower) == 30

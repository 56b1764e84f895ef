"""`LeasedElection`: failover by a PostgreSQL leader lease, with simulated time and lease state."""

from msgspec.structs import replace

from broker.common.units import Millis
from broker.server.rules.failover_election.inputs import (
    ElectionConfig,
    ElectionInputs,
    ElectionTiming,
    JournalTermAndSequence,
    PeerObservation,
    PersistedElectionState,
)
from broker.server.rules.failover_election.lease_election import (
    LEASE_QUERY_INTERVAL_MS,
    LeasedElection,
    LeaseStatus,
)
from broker.server.rules.failover_election.phases import (
    FollowPrimaryEffect,
    Phase,
    PhaseChangedEffect,
    PromoteEffect,
    TakeoverBlockedEffect,
    TransitionReason,
)
from broker.wire.cluster.signed_statements import KeyHolderRoleReport, PrimaryHeartbeat

GRACE_MS = 30_000
CONFIG = ElectionConfig(ElectionTiming(5_000, GRACE_MS, 10_000))
INPUTS = ElectionInputs(("atlas", "birch", "cedar"), 5, JournalTermAndSequence(1, 10))
OWN_LEASE = LeaseStatus("atlas", 1, GRACE_MS, is_own=True)
FREE_LEASE = LeaseStatus("atlas", 1, -1, is_free=True)


def get_clock_reading_after_start(now_ms: int) -> Millis:
    """Return the monotonic clock reading `now_ms` milliseconds after the start of the test."""
    return Millis(1_000_000 + now_ms)


def primary() -> LeasedElection:
    """Return the election state machine of atlas, restarted after being primary in term 1."""
    election = LeasedElection(
        "atlas",
        CONFIG,
        PersistedElectionState(Phase.SERVING, 1, 1, "atlas", 1),
        get_clock_reading_after_start(0),
        0,
    )
    assert not election.is_serving_as_primary
    return election


def standby(host: str = "birch", config: ElectionConfig = CONFIG) -> LeasedElection:
    """Return the election state machine of a standby whose primary is atlas."""
    return LeasedElection(
        host,
        config,
        PersistedElectionState(Phase.FOLLOWING, 0, 1, "atlas", 1),
        get_clock_reading_after_start(0),
        0,
    )


def get_phase_change_reasons(effects: tuple[object, ...]) -> list[TransitionReason]:
    """Return the causes of the phase changes among `effects`."""
    return [effect.cause for effect in effects if isinstance(effect, PhaseChangedEffect)]


def test_restarted_primary_serves_only_after_database_confirms_its_lease() -> None:
    election = primary()
    assert election.tick(INPUTS, get_clock_reading_after_start(0)) == ()
    election.record_lease_query_result(OWN_LEASE, get_clock_reading_after_start(0))
    assert get_phase_change_reasons(election.tick(INPUTS, get_clock_reading_after_start(10))) == [
        TransitionReason.SETTLED
    ]
    assert election.restriction(INPUTS, get_clock_reading_after_start(20)) == "full"


def test_leader_lease_expires_one_grace_period_after_its_request_was_sent() -> None:
    """A slow reply must not extend the lease, because other nodes use the database clock."""
    election = primary()
    election.record_lease_query_result(OWN_LEASE, get_clock_reading_after_start(0))
    election.tick(INPUTS, get_clock_reading_after_start(4_000))
    assert election.write_blocker(INPUTS, get_clock_reading_after_start(GRACE_MS - 1)) == ""
    assert "lease" in election.write_blocker(INPUTS, get_clock_reading_after_start(GRACE_MS))
    assert election.stop_serving_if_lease_expired(get_clock_reading_after_start(GRACE_MS - 1)) == ()
    assert get_phase_change_reasons(
        election.stop_serving_if_lease_expired(get_clock_reading_after_start(GRACE_MS))
    ) == [TransitionReason.AWAY]


def test_database_that_the_mesh_has_left_behind_makes_no_primary() -> None:
    now_ms = get_clock_reading_after_start(0)
    election = primary()
    election.record_lease_query_result(replace(OWN_LEASE, superseded_by="cedar"), now_ms)
    assert get_phase_change_reasons(election.tick(INPUTS, now_ms)) == [TransitionReason.OUTRANKED]

    election = standby()
    election.record_lease_query_result(replace(FREE_LEASE, superseded_by="cedar"), now_ms)
    election.request_promotion(now_ms)
    assert election.tick(INPUTS, now_ms) == ()
    assert "cedar became the primary" in election.explain_unready_standby(INPUTS)
    election.request_promotion(now_ms, force=True)
    assert isinstance(election.tick(INPUTS, now_ms)[-1], PromoteEffect)


def test_standby_asks_the_database_again_after_hearing_of_a_later_term() -> None:
    now_ms, election = get_clock_reading_after_start(0), standby()
    election.record_lease_query_result(FREE_LEASE, now_ms)
    election.observe(PeerObservation("cedar", term=9), now_ms)
    assert not any(isinstance(one, PromoteEffect) for one in election.tick(INPUTS, now_ms))
    election.record_lease_query_result(FREE_LEASE, now_ms)
    assert [one.term for one in election.tick(INPUTS, now_ms)] == [10]


def test_primary_steps_down_when_another_node_holds_the_leader_lease() -> None:
    election = primary()
    election.record_lease_query_result(OWN_LEASE, get_clock_reading_after_start(0))
    election.tick(INPUTS, get_clock_reading_after_start(0))
    election.record_lease_query_result(
        LeaseStatus("birch", 2, GRACE_MS), get_clock_reading_after_start(5_000)
    )
    assert get_phase_change_reasons(
        election.tick(INPUTS, get_clock_reading_after_start(5_000))
    ) == [TransitionReason.OUTRANKED]
    assert (election.role, election.highest_term) == ("standby", 2)


def test_node_is_promoted_when_it_holds_the_leader_lease_in_a_term_it_did_not_record() -> None:
    """A node that holds the PostgreSQL leader lease is promoted even if it did not record the term.

    The connection broke during commit: the database has term 2, but the node has 1.
    """
    election = primary()
    election.record_lease_query_result(
        LeaseStatus("atlas", 2, GRACE_MS, is_own=True), get_clock_reading_after_start(0)
    )
    (promotion,) = election.tick(INPUTS, get_clock_reading_after_start(0))
    assert isinstance(promotion, PromoteEffect)
    assert promotion.term == 3
    follower = standby()
    follower.record_lease_query_result(
        LeaseStatus("birch", 2, GRACE_MS, is_own=True), get_clock_reading_after_start(0)
    )
    assert any(
        isinstance(effect, PromoteEffect)
        for effect in follower.tick(INPUTS, get_clock_reading_after_start(0))
    )


def test_standby_takes_a_free_leader_lease_with_the_next_higher_term() -> None:
    election = standby()
    election.record_lease_query_result(
        LeaseStatus("atlas", 7, -1, is_free=True), get_clock_reading_after_start(0)
    )
    *changes, promotion = election.tick(INPUTS, get_clock_reading_after_start(0))
    assert get_phase_change_reasons(tuple(changes)) == [TransitionReason.SILENCE]
    assert isinstance(promotion, PromoteEffect)
    assert (promotion.term, promotion.caretaker) == (8, False)
    election.complete_promotion(promotion, get_clock_reading_after_start(0))
    assert election.restriction(INPUTS, get_clock_reading_after_start(1)) == "full"


def test_standby_follows_the_leader_lease_holder_without_needing_heartbeats() -> None:
    election = standby()
    election.record_lease_query_result(
        LeaseStatus("cedar", 3, 1_000), get_clock_reading_after_start(0)
    )
    assert election.tick(INPUTS, get_clock_reading_after_start(9_000_000)) == (
        FollowPrimaryEffect("cedar", 3),
    )


def test_standby_with_locked_ca_key_does_not_take_a_free_leader_lease() -> None:
    election = standby()
    election.record_lease_query_result(FREE_LEASE, get_clock_reading_after_start(0))
    inputs = ElectionInputs(INPUTS.key_holders, 5, INPUTS.version, unready="locked")
    assert TakeoverBlockedEffect("locked") in election.tick(
        inputs, get_clock_reading_after_start(0)
    )


def test_other_standbys_briefly_leave_a_free_leader_lease_to_the_named_successor() -> None:
    left = LeaseStatus("atlas", 1, -1, is_free=True, successor="cedar")
    birch, cedar = standby("birch"), standby("cedar")
    for election in (birch, cedar):
        election.record_lease_query_result(left, get_clock_reading_after_start(0))
    assert not any(
        isinstance(effect, PromoteEffect)
        for effect in birch.tick(INPUTS, get_clock_reading_after_start(0))
    )
    assert any(
        isinstance(effect, PromoteEffect)
        for effect in cedar.tick(INPUTS, get_clock_reading_after_start(0))
    )
    birch.record_lease_query_result(
        LeaseStatus("atlas", 1, -10_000, is_free=True, successor="cedar"),
        get_clock_reading_after_start(10_000),
    )
    assert any(
        isinstance(effect, PromoteEffect)
        for effect in birch.tick(INPUTS, get_clock_reading_after_start(10_000))
    )


def test_short_stagger_still_lets_the_successor_see_the_free_lease() -> None:
    election = standby(config=ElectionConfig(replace(CONFIG.timing, stagger_ms=1_000)))
    now_ms = get_clock_reading_after_start(0)
    left = LeaseStatus("atlas", 1, -LEASE_QUERY_INTERVAL_MS - 20, is_free=True, successor="cedar")
    election.record_lease_query_result(left, now_ms)
    assert not any(isinstance(effect, PromoteEffect) for effect in election.tick(INPUTS, now_ms))


def test_manual_mode_takes_a_free_leader_lease_only_on_operator_request() -> None:
    election = standby(config=ElectionConfig(CONFIG.timing, mode="manual"))
    election.record_lease_query_result(FREE_LEASE, get_clock_reading_after_start(0))
    assert TakeoverBlockedEffect("failover.mode is manual") in election.tick(
        INPUTS, get_clock_reading_after_start(0)
    )
    election.request_promotion(get_clock_reading_after_start(1))
    assert any(
        isinstance(effect, PromoteEffect)
        for effect in election.tick(INPUTS, get_clock_reading_after_start(1))
    )


def test_leader_lease_holder_ignores_a_higher_term_reported_by_a_peer() -> None:
    election = LeasedElection(
        "birch",
        CONFIG,
        PersistedElectionState(Phase.SERVING, 1, 1, "birch", 1),
        get_clock_reading_after_start(0),
        0,
    )
    election.record_lease_query_result(
        LeaseStatus("birch", 1, GRACE_MS, is_own=True), get_clock_reading_after_start(0)
    )
    election.tick(INPUTS, get_clock_reading_after_start(0))
    beat = PrimaryHeartbeat("ab", "atlas", 9, 1)
    claim = KeyHolderRoleReport("atlas", "primary", True, 9, 9, 9, 99, "cd", True)
    election.observe(
        PeerObservation("atlas", (beat,), None, claim), get_clock_reading_after_start(1)
    )
    assert election.is_serving_as_primary

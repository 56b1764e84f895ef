"""A Hypothesis state machine that drives three `Election` instances step by step.

It is smaller than the full simulation, but allows any order of messages, pauses, restarts, key
locks and silence.
"""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from broker.common.units import Millis
from broker.server.rules.failover_election.election import PRIMARY_PHASES, STANDBY_PHASES, Election
from broker.server.rules.failover_election.inputs import (
    ElectionConfig,
    ElectionInputs,
    ElectionTiming,
    JournalTermAndSequence,
    PeerObservation,
    PersistedElectionState,
)
from broker.server.rules.failover_election.leader_heartbeats import BEATS_MAX
from broker.server.rules.failover_election.phases import (
    Effect,
    Phase,
    PhaseChangedEffect,
    PromoteEffect,
    TransitionReason,
)
from broker.wire.cluster.signed_statements import KeyHolderRoleReport, PrimaryHeartbeat

RULES = ElectionConfig(ElectionTiming(5_000, 30_000, 10_000))
HOSTS = ("a", "b", "c")


class ElectionMachine(RuleBasedStateMachine):
    """A Hypothesis state machine of three CA key holders whose rules deliver every message."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1_000_000
        self.rows = dict.fromkeys(HOSTS, JournalTermAndSequence(1, 1))
        self.locked: set[str] = set()
        self.promoted = {1: {"a"}}
        self.beats: list[PrimaryHeartbeat] = []
        self.numbers = 0
        self.highest_term_seen = dict.fromkeys(HOSTS, 1)
        self.last_message_ms = dict.fromkeys(HOSTS, -1)
        self.elections = {
            host: self.start(PersistedElectionState(phase, int(host == "a"), 1, "a", 1), host, 0)
            for host, phase in zip(
                HOSTS, (Phase.SERVING, Phase.FOLLOWING, Phase.FOLLOWING), strict=True
            )
        }

    def start(
        self, election_state: PersistedElectionState, host: str, away_ms: int | None
    ) -> Election:
        """Create the election of a node that starts with this persisted state."""
        return Election(host, RULES, election_state, Millis(self.now), away_ms)

    def build_election_inputs(self, host: str) -> ElectionInputs:
        return ElectionInputs(HOSTS, 3, self.rows[host], "locked" if host in self.locked else "")

    def apply_and_check_election_effects(self, host: str, effects: tuple[Effect, ...]) -> None:
        """Carry out and check the election's effects, as the broker would."""
        election = self.elections[host]
        for effect in effects:
            if isinstance(effect, PromoteEffect):
                assert effect.term > self.highest_term_seen[host]
                assert host not in self.locked
                if election.phase in STANDBY_PHASES:
                    assert self.now - self.last_message_ms[host] <= RULES.timing.grace_ms
                self.promoted.setdefault(effect.term, set()).add(host)
                self.rows[host] = JournalTermAndSequence(effect.term, self.rows[host].sequence + 1)
                election.complete_promotion(effect, Millis(self.now))
                self.highest_term_seen[host] = effect.term
            elif (
                isinstance(effect, PhaseChangedEffect)
                and effect.cause is TransitionReason.OUTRANKED
            ):
                own = election.term
                rivals = self.promoted.get(own, set()) - {host}
                assert max(self.promoted) > own or rivals

    def deliver_message(self, host: str, observation: PeerObservation) -> None:
        """Deliver a message to a node's election."""
        self.last_message_ms[host] = self.now
        terms = [beat.term for beat in observation.beats]
        if observation.claim is not None:
            terms += [observation.claim.term, observation.claim.highest_term]
        self.highest_term_seen[host] = max(self.highest_term_seen[host], *terms, 0)
        self.apply_and_check_election_effects(
            host, self.elections[host].observe(observation, Millis(self.now))
        )

    @rule(seconds=st.integers(1, 14))
    def advance_time(self, seconds: int) -> None:
        """Advance the clock and tick every node."""
        self.now += seconds * 1_000
        for host in HOSTS:
            self.apply_and_check_election_effects(
                host, self.elections[host].tick(self.build_election_inputs(host), Millis(self.now))
            )

    @rule(host=st.sampled_from(HOSTS), seconds=st.integers(16, 600))
    def pause_all_but_one(self, host: str, seconds: int) -> None:
        """Advance the clock for a long time while ticking only one node."""
        for _ in range(seconds // 10):
            self.now += 10_000
            self.apply_and_check_election_effects(
                host, self.elections[host].tick(self.build_election_inputs(host), Millis(self.now))
            )

    @rule(source=st.sampled_from(HOSTS), listener=st.sampled_from(HOSTS))
    def deliver_probe(self, source: str, listener: str) -> None:
        """Deliver one node's role report and leader heartbeats to another."""
        if source != listener:
            election = self.elections[source]
            promotable = not election.explain_unready_standby(self.build_election_inputs(source))
            claim = KeyHolderRoleReport(
                source,
                election.role,
                election.is_serving_as_primary and source not in self.locked,
                election.term,
                election.highest_term,
                self.rows[source].term,
                self.rows[source].sequence,
                "",
                promotable,
            )
            beats = tuple(election.beats.values())
            self.deliver_message(listener, PeerObservation(source, beats, None, claim))

    @rule(host=st.sampled_from(HOSTS))
    def sign_leader_heartbeat(self, host: str) -> None:
        election = self.elections[host]
        if (
            not election.write_blocker(self.build_election_inputs(host), Millis(self.now))
            and host not in self.locked
        ):
            assert election.term >= self.highest_term_seen[host]
            self.numbers += 1
            beat = PrimaryHeartbeat("", host, election.term, self.numbers)
            election.record_own_heartbeat(beat)
            self.beats.append(beat)

    @precondition(lambda self: self.beats)
    @rule(host=st.sampled_from(HOSTS), which=st.integers(0, 1_000))
    def replay_leader_heartbeat(self, host: str, which: int) -> None:
        """Deliver any earlier leader heartbeat through a member."""
        before = self.elections[host]
        known = before.beats.get(self.beats[which % len(self.beats)].primary)
        silent_ms = before.silent_ms(Millis(self.now))
        was_isolated = (
            before.contacts.silent_ms(Millis(self.now)) > RULES.timing.isolation_threshold_ms
        )
        beat = self.beats[which % len(self.beats)]
        self.deliver_message(host, PeerObservation("m", (beat,)))
        is_news = known is None or (beat.term, beat.number) > (known.term, known.number)
        if not is_news and not was_isolated:
            assert before.silent_ms(Millis(self.now)) >= silent_ms

    @rule(host=st.sampled_from(HOSTS))
    def deliver_empty_member_heartbeat(self, host: str) -> None:
        self.deliver_message(host, PeerObservation("m"))

    @rule(host=st.sampled_from(HOSTS), locked=st.booleans())
    def set_key_locked(self, host: str, locked: bool) -> None:  # noqa: FBT001 (generated by Hypothesis)
        """Lock or unlock a node's key and tick it immediately, as the broker does."""
        (self.locked.add if locked else self.locked.discard)(host)
        self.apply_and_check_election_effects(
            host, self.elections[host].tick(self.build_election_inputs(host), Millis(self.now))
        )

    @rule(host=st.sampled_from(HOSTS), away_ms=st.sampled_from([None, 0, 20_000]))
    def restart_node(self, host: str, away_ms: int | None) -> None:
        """Restart a node from its persisted state."""
        before = self.elections[host]
        after = self.start(before.persisted_state, host, away_ms)
        self.elections[host] = after
        assert after.highest_term >= self.highest_term_seen[host]
        assert after.is_serving_as_primary <= before.is_serving_as_primary

    @rule(source=st.sampled_from(HOSTS), listener=st.sampled_from(HOSTS))
    def copy_newer_journal_to_standby(self, source: str, listener: str) -> None:
        """Let a standby copy a newer journal."""
        if (
            self.elections[listener].phase in STANDBY_PHASES
            and self.rows[source] > self.rows[listener]
        ):
            self.rows[listener] = self.rows[source]

    @invariant()
    def no_node_serves_in_stale_term(self) -> None:
        for host, election in self.elections.items():
            assert (
                not election.is_serving_as_primary or election.term >= self.highest_term_seen[host]
            )

    @invariant()
    def only_promoted_nodes_serve(self) -> None:
        for host, election in self.elections.items():
            assert not election.is_serving_as_primary or host in self.promoted[election.term]

    @invariant()
    def locked_nodes_are_not_primary(self) -> None:
        for host in self.locked:
            assert self.elections[host].phase not in PRIMARY_PHASES

    @invariant()
    def stored_heartbeats_are_bounded(self) -> None:
        for election in self.elections.values():
            assert len(election.beats) <= BEATS_MAX


ElectionMachine.TestCase.settings = settings(
    max_examples=150, stateful_step_count=40, deadline=None
)
TestElectionMachine = ElectionMachine.TestCase

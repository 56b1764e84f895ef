"""A harness for one node's `Election`; the test supplies time and the other nodes' messages."""

from typing import TypedDict, Unpack

from msgspec.structs import replace

from broker.common.units import Millis
from broker.server.rules.failover_election.election import PRIMARY_PHASES, Election
from broker.server.rules.failover_election.inputs import (
    ElectionConfig,
    ElectionInputs,
    ElectionTiming,
    JournalTermAndSequence,
    PeerObservation,
    PersistedElectionState,
)
from broker.server.rules.failover_election.phases import (
    Effect,
    HandOverEffect,
    Phase,
    PhaseChangedEffect,
    PromoteEffect,
    TakeoverBlockedEffect,
    TransitionReason,
)
from broker.wire.cluster.signed_statements import KeyHolderRoleReport, PrimaryHeartbeat
from broker.wire.ids import Role

TIMING = ElectionTiming(tick_ms=5_000, grace_ms=30_000, stagger_ms=10_000)
CONFIG = ElectionConfig(TIMING)


def claim(
    host: str, role: Role = "standby", term: int = 1, **more: bool | int
) -> KeyHolderRoleReport:
    """Build the role report that a CA key holder sends to its peers.

    A primary reports that it is serving unless overridden.
    """
    serving = bool(more.get("serving", role == "primary"))
    return KeyHolderRoleReport(
        host=host,
        role=role,
        serving=serving,
        term=term,
        highest_term=int(more.get("highest_term", term)),
        version_term=1,
        sequence=1,
        hash="",
        promotable=bool(more.get("promotable", role == "standby")),
        called=bool(more.get("called", False)),
    )


def beat(
    host: str, number: int, term: int = 1, *, left: bool = False, to: str = "", at_s: float = 0
) -> PrimaryHeartbeat:
    """Build a primary's heartbeat, as it looks after signature verification.

    `at_s` is the sender's uptime when it was signed; nodes running an older version send 0.
    """
    return PrimaryHeartbeat("", host, term, number, left, to, int(at_s * 1_000))


class ElectionHarnessOptions(TypedDict, total=False):
    """Optional harness arguments: key holders, member count, config, saved state, downtime."""

    holders: str
    members: int
    rules: ElectionConfig
    standing: PersistedElectionState
    away_ms: int | None


class ElectionHarness:
    """Drive the election logic of `host` in a simulated mesh.

    The mesh has the CA key holders a, b and c, and some plain members.
    """

    def __init__(
        self,
        host: str = "b",
        phase: Phase = Phase.FOLLOWING,
        **more: Unpack[ElectionHarnessOptions],
    ) -> None:
        self.now = 1_000_000
        holders = more.get("holders", "abc")
        own = 1 if phase in PRIMARY_PHASES else 0
        leader = host if own else "a"
        alone = phase is Phase.CARETAKING
        state = more.get("standing") or PersistedElectionState(
            phase, own, 1, leader, 1, alone=alone
        )
        rules, away_ms = more.get("rules", CONFIG), more.get("away_ms", 0)
        self.election = Election(host, rules, state, self.time, away_ms)
        others = len(holders) + more.get("members", 2) - 1
        self.inputs = ElectionInputs(tuple(holders), others, JournalTermAndSequence(1, 10))
        self.effects: list[Effect] = []

    @property
    def time(self) -> Millis:
        """The simulated boot-time clock."""
        return Millis(self.now)

    def get_election_phase(self) -> Phase:
        """Return the current election phase."""
        return self.election.phase

    def phase_and_term(self) -> tuple[Phase, int]:
        """Return the current phase and the last term in which the node served."""
        return self.election.phase, self.election.term

    def apply_effects(self, effects: tuple[Effect, ...]) -> tuple[Effect, ...]:
        """Record the effects and complete any promotion, as the broker would."""
        for effect in effects:
            if isinstance(effect, PromoteEffect):
                version = JournalTermAndSequence(effect.term, self.inputs.version.sequence + 1)
                self.inputs = replace(self.inputs, version=version)
                self.election.complete_promotion(effect, self.time)
        self.effects.extend(effects)
        return effects

    def deliver_peer_message(
        self,
        sender: str,
        *beats: PrimaryHeartbeat,
        report: KeyHolderRoleReport | None = None,
        is_reply: bool = False,
    ) -> None:
        """Deliver one message from `sender`, with optional heartbeats and role report."""
        seen = PeerObservation(sender, beats, None, report, is_reply=is_reply)
        self.apply_effects(self.election.observe(seen, self.time))

    def deliver_journal_head(self, term: int, sequence: int, sender: str = "m") -> None:
        """Deliver a peer message that reports the term and sequence of the newest journal entry."""
        seen = PeerObservation(sender, (), JournalTermAndSequence(term, sequence))
        self.apply_effects(self.election.observe(seen, self.time))

    def tick(self) -> tuple[Effect, ...]:
        """Run one election tick at the current time."""
        return self.apply_effects(self.election.tick(self.inputs, self.time))

    def wait(self, seconds: float, peer: str = "") -> None:
        """Advance time, ticking every second.

        Every five seconds, record a probe round and deliver a message from `peer`, if given.
        """
        for second in range(int(seconds)):
            self.now += 1_000
            if second % 5 == 0:
                self.election.pause_detector.count_finished_peer_probe_round()
                if peer:
                    self.deliver_peer_message(peer)
            self.tick()

    def set_promotion_blocker(self, why: str) -> None:
        """Set the reason why the node cannot be promoted, such as "locked"; "" clears it."""
        self.inputs = replace(self.inputs, unready=why)

    def promotions(self) -> list[PromoteEffect]:
        """Return every promotion so far."""
        return [effect for effect in self.effects if isinstance(effect, PromoteEffect)]

    def get_blocked_takeover_reasons(self) -> set[str]:
        """Return every reason the election gave for not promoting this node to primary."""
        return {
            effect.reason for effect in self.effects if isinstance(effect, TakeoverBlockedEffect)
        }

    def get_phase_change_reasons(self) -> list[TransitionReason]:
        """Return the cause of every phase change so far."""
        return [effect.cause for effect in self.effects if isinstance(effect, PhaseChangedEffect)]

    def get_handover_successors(self) -> list[str]:
        """Return the successors named in `HandOverEffect` effects so far."""
        return [effect.successor for effect in self.effects if isinstance(effect, HandOverEffect)]

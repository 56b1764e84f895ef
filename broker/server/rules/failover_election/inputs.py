"""Inputs to the election: settings, this node's own state, and authenticated observations.

The caller verifies signatures and peers first. Nothing here comes from mDNS or unsigned data.
"""

from typing import Literal, NamedTuple

import msgspec

from broker.common.units import Millis
from broker.wire.base import Body
from broker.wire.cluster.signed_statements import KeyHolderRoleReport, PrimaryHeartbeat
from broker.wire.ids import Count, Sequence, Term, Text

SUSPECT_TICKS = 3


class JournalTermAndSequence(NamedTuple):
    """A journal position, ordered by term and then by sequence number."""

    term: int
    sequence: int


class ElectionTiming(msgspec.Struct, frozen=True):
    """Election intervals, measured on the boot-time clock.

    Args:
        tick_ms: Interval between probes of one node.
        grace_ms: Silence of the primary after which the first standby takes over.
        stagger_ms: Extra delay for each better-ranked standby that might still take over.
        beat_ms: Interval between a member's heartbeats.
    """

    tick_ms: int
    grace_ms: int
    stagger_ms: int
    beat_ms: int = 0

    @property
    def suspect_primary_after_ms(self) -> int:
        """Silence after which a standby reports the primary as not responding."""
        return SUSPECT_TICKS * self.tick_ms

    @property
    def process_pause_threshold_ms(self) -> int:
        """Shortest process pause after which a primary must check that it was not replaced.

        This is half the failover grace period. No standby takes over before the full grace period,
        so a shorter pause needs no check.
        """
        return self.grace_ms // 2

    @property
    def isolation_threshold_ms(self) -> int:
        """Time without any contact after which this node assumes that it was isolated.

        This is half the grace period, or more if members send heartbeats less often than that.
        """
        return max(self.process_pause_threshold_ms, self.beat_ms * 3 // 2)

    @property
    def absence_threshold_ms(self) -> int:
        """Silence after which a host counts as away: the grace period, or three heartbeats."""
        return 2 * self.isolation_threshold_ms

    @property
    def heartbeat_relay_delay_ms(self) -> int:
        """Normal maximum age of a leader heartbeat that a member relays with its next heartbeat."""
        return self.beat_ms + self.tick_ms

    @property
    def primary_recheck_timeout_ms(self) -> int:
        """How long a primary that was paused waits for other CA key holders before resuming."""
        return self.grace_ms * 2 // 5


class ElectionConfig(msgspec.Struct, frozen=True):
    """The operator's failover settings."""

    timing: ElectionTiming
    mode: Literal["automatic", "witnessed", "manual"] = "automatic"
    witnesses: int = 1
    lone_pair: Literal["caretaker", "wait", "take-over"] = "caretaker"


class ElectionInputs(msgspec.Struct, frozen=True):
    """This node's own state, as passed to the election on each tick.

    Args:
        key_holders: Hosts that the roster lists as primary or standby, including this one.
        others: Number of other active nodes in the roster, including plain members but not timer
            members.
        version: The head of this node's journal.
        unready: Why this node cannot issue now (`locked`, or a clock or ledger problem), or "".
        held: Why this node must not lead even if the primary is silent (it was restored from a
            backup), or "".
    """

    key_holders: tuple[str, ...]
    others: int
    version: JournalTermAndSequence
    unready: str = ""
    held: str = ""

    def get_key_holders_except(self, host: str) -> set[str]:
        return set(self.key_holders) - {host}


class PeerObservation(msgspec.Struct, frozen=True):
    """The verified content of one message received over mutual TLS.

    Args:
        sender: The host named in the peer's certificate, an active node in the roster.
        beats: Leader heartbeats with a valid signature by the issuing key.
        head: The position of a verified journal head.
        claim: The sender's role report, if it is a key holder.
        term: A current or past term, taken from a verified bundle.
        is_reply: The message answers a request that this node just sent, so it is fresh. Any other
            message may have been delayed for the length of a network outage.
    """

    sender: str
    beats: tuple[PrimaryHeartbeat, ...] = ()
    head: JournalTermAndSequence | None = None
    claim: KeyHolderRoleReport | None = None
    term: int = 0
    is_reply: bool = False


class Leader(msgspec.Struct, frozen=True):
    """The primary of the highest term that this node knows of."""

    host: str
    term: int


class LastPrimaryContact(msgspec.Struct, frozen=True):
    """When the primary was last known to be alive, and whether it stepped down.

    `left` is set by a signed final heartbeat, which means that standbys need not wait out the grace
    period. It applies only to the term in which it was signed.
    """

    last_alive_ms: Millis
    left: bool = False
    successor: str = ""

    def compute_takeover_timeout_ms(self, host: str, timing: ElectionTiming, ahead: int) -> int:
        """Return how long the standby `host` waits before taking over.

        Each of the `ahead` better-ranked standbys adds one stagger interval, even if it is dead.
        Standbys that reported that they cannot take over are not counted.
        """
        stagger_ms = ahead * timing.stagger_ms
        if not self.left:
            return timing.grace_ms + stagger_ms
        if self.successor == host:
            return 0
        return stagger_ms + (timing.stagger_ms if self.successor else 0)


class PersistedElectionState(Body, frozen=True):
    """Election state that survives a broker restart.

    Attributes:
        beat_number: The newest leader heartbeat that a standby knows. Without it, every old
            heartbeat would look new after a restart.
        contested: Another node may have rows with this node's next sequence numbers (after a
            restore, or a shared term), so it may serve again only in a new term.
        vouched: An operator confirmed that the unreachable nodes are down.
        sole_peer: See `rules.failover_election.attendance`, also for `stopped` and `clean_stop`.
    """

    phase: Text
    term: Term
    highest_term: Term
    leader: Text = ""
    leader_term: Term = 0
    head_term: Term = 0
    head_sequence: Sequence = 0
    alone: bool = False
    beat_number: Count = 0
    contested: bool = False
    vouched: bool = False
    sole_peer: Text = ""
    stopped: tuple[tuple[Text, Text], ...] = ()
    clean_stop: bool = False

"""Decide whether this node's wall clock can be trusted, from peers' clocks and observed jumps.

Peers take precedence. Members report their time in every heartbeat over verified TLS, and a single
member can neither stop the CA nor overrule another member. A clock that jumps while the broker runs
is suspect until peers agree with it or the operator restarts the broker. The restart is needed
because a large jump makes most members' certificates look expired, so none can report.

A clock that was already wrong at boot cannot be detected if no member is reachable. The CA
certificate's validity period then limits the damage: nothing is signed before it starts, and no
certificate outlives it.
"""

from statistics import median_low

import msgspec

from broker.display.duration import format_duration_floor
from broker.units import Millis, UnixSeconds

WARN_S = 300
REFUSE_S = 86_400
BOOT_GRACE_MS = 900_000
"""Jumps this soon after boot are corrections, as on a machine without a battery-backed clock."""
ADJUSTMENT_S_MAX = 2
"""Smaller steps are normal clock adjustment and must not accumulate into a jump."""


class PeerClockOffset(msgspec.Struct, frozen=True):
    """Offset of recently seen members' clocks from this one. Positive means this one is behind."""

    off_s: int
    members: int

    @property
    def is_local_clock_far_from_peers(self) -> bool:
        """Whether several members show this clock to be off by more than `REFUSE_S`."""
        return self.members > 1 and abs(self.off_s) > REFUSE_S

    @property
    def is_local_clock_close_to_peers(self) -> bool:
        """Whether at least one member reported and their clocks are within `REFUSE_S` of ours."""
        return self.members > 0 and abs(self.off_s) <= REFUSE_S


NO_PEERS = PeerClockOffset(0, 0)


class ClockSkew(msgspec.Struct, frozen=True):
    """Evidence that the clock is wrong, and its estimated offset."""

    off_s: int
    reason: str

    @property
    def blocks_issuance(self) -> bool:
        """Whether the offset is too large to sign certificates."""
        return abs(self.off_s) > REFUSE_S


class ClockJumpDetector:
    """Detects wall-clock jumps by comparing the wall clock with the boot-time clock."""

    def __init__(self) -> None:
        self._wall = UnixSeconds(0)
        self._boot = Millis(0)
        self._has_baseline = False

    def update_baseline(self, now: UnixSeconds, now_ms: Millis, peers: PeerClockOffset) -> None:
        """Update the baseline unless the clock has jumped. Call this every few seconds."""
        steady = (
            self._has_baseline
            and abs(self.measure_jump_since_baseline_s(now, now_ms)) <= ADJUSTMENT_S_MAX
        )
        settling = now_ms < BOOT_GRACE_MS
        if not self._has_baseline or steady or settling or peers.is_local_clock_close_to_peers:
            self._wall, self._boot, self._has_baseline = now, now_ms, True

    def measure_jump_since_baseline_s(self, now: UnixSeconds, now_ms: Millis) -> int:
        """Return how far the wall clock has jumped since the baseline. Positive means forward."""
        if not self._has_baseline:
            return 0
        return int(now - self._wall - (now_ms - self._boot) // 1000)

    def detect_skew(
        self, now: UnixSeconds, now_ms: Millis, peers: PeerClockOffset
    ) -> ClockSkew | None:
        """Return the evidence that this clock is wrong, or None if there is none."""
        members = f"{peers.members} hosts" if peers.members > 1 else "one host"
        direction = "behind" if peers.off_s > 0 else "ahead of"
        description = f"it is {format_duration_floor(abs(peers.off_s))} {direction} {members}"
        if peers.is_local_clock_far_from_peers:
            return ClockSkew(peers.off_s, description)
        jumped_s = self.measure_jump_since_baseline_s(now, now_ms)
        if not peers.is_local_clock_close_to_peers and abs(jumped_s) > WARN_S:
            direction = "forward" if jumped_s > 0 else "back"
            return ClockSkew(
                -jumped_s,
                f"it jumped {direction} by {format_duration_floor(abs(jumped_s))} since the broker "
                "started",
            )
        if abs(peers.off_s) > WARN_S:
            # A single member can trigger a warning, but never stop the CA.
            return ClockSkew(max(-REFUSE_S, min(peers.off_s, REFUSE_S)), description)
        return None


def median_peer_offset(skews: list[int]) -> PeerClockOffset:
    """Return the median of the members' clock offsets, so that one wrong clock has no effect.

    With exactly two members, this node's own clock is the third vote.
    """
    if not skews:
        return NO_PEERS
    votes = [*skews, 0] if len(skews) == 2 else skews  # noqa: PLR2004 (two need a tiebreaker)
    return PeerClockOffset(int(median_low(votes)), len(skews))

"""Decide whether this node's wall clock can be trusted, from peers' clocks and observed jumps.

Peers take precedence. Members report their time in every heartbeat over verified TLS, and a single
member can neither stop the CA nor overrule another member. A clock that jumps while the broker runs
is suspect until it jumps back, peers agree with it, or it has run steadily for a while. Without a
peer, a wrong clock looks the same as one that was corrected after the machine was paused, so the
wait grows with the harm that the jump could do.

A clock that was already wrong at boot cannot be detected if no member is reachable. The CA
certificate's validity period then limits the damage: nothing is signed before it starts, and no
certificate outlives it.
"""

from statistics import median_low

import msgspec

from broker.common.duration import format_duration_floor
from broker.common.units import DAY_S, Millis, UnixSeconds

WARN_S = 300
REFUSE_S = 86_400
BOOT_GRACE_MS = 900_000
"""Jumps this soon after boot are corrections, as on a machine without a battery-backed clock."""
FAR_JUMP_S = 30 * DAY_S
"""A longer jump makes members' certificates look invalid, so that none can contradict it."""
WARNING_WAIT_MS = 120_000
"""Long enough for every member that is online to report its time."""
REFUSAL_WAIT_MS = 3_600_000
FAR_JUMP_WAIT_MS = DAY_S * 1000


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

    def describe(self) -> str:
        members = f"{self.members} hosts" if self.members > 1 else "one host"
        direction = "behind" if self.off_s > 0 else "ahead of"
        return f"it is {format_duration_floor(abs(self.off_s))} {direction} {members}"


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
    """Detects wall-clock jumps, which change the time at which the machine seems to have booted.

    Jumps that only warrant a warning do not add up to a refusal: a virtual machine that sleeps
    every night makes one each morning.
    """

    def __init__(self) -> None:
        self._trusted_s: int | None = None
        self._former_s: int | None = None  # trusted before a jump that no peer has confirmed
        self._latest_s = 0
        self._longest_step_s = 0
        self._steady_since_ms = Millis(0)

    def update_baseline(self, now: UnixSeconds, now_ms: Millis, peers: PeerClockOffset) -> None:
        """Trust the current time unless a jump is still suspect. Call this every few seconds."""
        boot_s = _compute_boot_time_s(now, now_ms)
        jump_s = self._measure_jump_s(now, now_ms)
        is_contradicted = peers.members > 0 and not peers.is_local_clock_close_to_peers
        step_s = abs(boot_s - self._latest_s)
        if step_s > WARN_S or is_contradicted:
            self._steady_since_ms = now_ms
        if now_ms < BOOT_GRACE_MS or peers.is_local_clock_close_to_peers:
            self._trust(boot_s, former_s=None)
        elif abs(jump_s) <= WARN_S:
            self._trust(boot_s, former_s=self._former_s)
        elif now_ms - self._steady_since_ms >= compute_wait_ms(jump_s):
            self._trust(boot_s, former_s=self._trusted_s)
        else:
            self._longest_step_s = max(self._longest_step_s, step_s)
        self._latest_s = boot_s

    def _trust(self, boot_s: int, *, former_s: int | None) -> None:
        self._trusted_s = boot_s
        self._former_s = former_s
        self._longest_step_s = 0

    def _measure_jump_s(self, now: UnixSeconds, now_ms: Millis) -> int:
        """Return how far the clock is ahead of a trusted time, but at most its longest step."""
        boot_s = _compute_boot_time_s(now, now_ms)
        jumps_s = [boot_s - one for one in (self._trusted_s, self._former_s) if one is not None]
        limit_s = max(self._longest_step_s, abs(boot_s - self._latest_s))
        return max(-limit_s, min(min(jumps_s, key=abs, default=0), limit_s))

    def detect_skew(
        self, now: UnixSeconds, now_ms: Millis, peers: PeerClockOffset
    ) -> ClockSkew | None:
        """Return the evidence that this clock is wrong, or None if there is none."""
        if peers.is_local_clock_far_from_peers:
            return ClockSkew(peers.off_s, peers.describe())
        jumped_s = self._measure_jump_s(now, now_ms)
        if not peers.is_local_clock_close_to_peers and abs(jumped_s) > WARN_S:
            direction = "forward" if jumped_s > 0 else "back"
            wait = format_duration_floor(compute_wait_ms(jumped_s) // 1000)
            return ClockSkew(
                -jumped_s,
                f"it jumped {direction} by {format_duration_floor(abs(jumped_s))}, and is trusted "
                f"again after {wait} without a jump",
            )
        if abs(peers.off_s) > WARN_S:
            # A single member can trigger a warning, but never stop the CA.
            return ClockSkew(max(-REFUSE_S, min(peers.off_s, REFUSE_S)), peers.describe())
        return None


def compute_wait_ms(jump_s: int) -> int:
    """Return how long a clock must run steadily after a jump that no peer confirms."""
    if abs(jump_s) <= REFUSE_S:
        return WARNING_WAIT_MS
    return REFUSAL_WAIT_MS if abs(jump_s) <= FAR_JUMP_S else FAR_JUMP_WAIT_MS


def _compute_boot_time_s(now: UnixSeconds, now_ms: Millis) -> int:
    return now - now_ms // 1000


def median_peer_offset(skews: list[int]) -> PeerClockOffset:
    """Return the median of the members' clock offsets, so that one wrong clock has no effect.

    With exactly two members, this node's own clock is the third vote.
    """
    if not skews:
        return NO_PEERS
    votes = [*skews, 0] if len(skews) == 2 else skews  # noqa: PLR2004 (two need a tiebreaker)
    return PeerClockOffset(int(median_low(votes)), len(skews))

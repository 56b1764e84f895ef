"""Monitor this node's wall clock, warn about skew, and stop issuance when it is far off."""

from broker.common.clock import boottime_ms
from broker.common.errors import ClockSkewError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command, Sentence
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.caller import Moment
from broker.server.engine.node.logic import clock
from broker.server.engine.node.state import NodeState
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)

LOG_INTERVAL_MS = 600_000
CLOCK_HINT = Sentence(
    t"set this machine's clock (chrony, timesyncd); if it is correct and no host is reachable, "
    t"wait, or confirm it now: {Command('certmesh restart')}"
)


def check_and_log_clock_skew(node: NodeState, now: UnixSeconds, now_ms: Millis) -> None:
    """Compare the wall clock with the boot-time clock and with members' clocks, and log skew."""
    node.clock_off_s = node.presence.compute_median_clock_offset_s(now)
    skew = node.clock.detect_skew(now, now_ms, _get_median_peer_clock_offset(node, now))
    if skew is None:
        node.core.error_throttle.reset(("clock",))
    elif node.core.error_throttle.allow(("clock",), now_ms, LOG_INTERVAL_MS):
        log(EventName.CLOCK_SKEW_DETECTED, off_s=skew.off_s, reason=skew.reason)
    node.clock.update_baseline(now, now_ms, _get_median_peer_clock_offset(node, now))


def is_clock_too_skewed_to_issue(node: NodeState, now: UnixSeconds) -> bool:
    """Return whether this machine's clock is too far off to sign certificates."""
    skew = node.clock.detect_skew(now, boottime_ms(), _get_median_peer_clock_offset(node, now))
    return skew is not None and skew.blocks_issuance


def estimate_true_time(node: NodeState, at: Moment) -> UnixSeconds:
    """Return the time by which to display dates: the clock's, less an error that stops issuance."""
    skew = detect_local_clock_skew(node, at)
    return UnixSeconds(at.now + skew.off_s) if skew and skew.blocks_issuance else at.now


def require_trusted_clock(node: NodeState, at: Moment) -> None:
    """Call this before rejecting a peer as expired, from which it would conclude it must rejoin.

    Raises:
        ClockSkewError: This machine's clock is too far off to tell.
    """
    skew = detect_local_clock_skew(node, at)
    if skew is not None and skew.blocks_issuance:
        raise ClockSkewError(
            f"{node.host} cannot check certificates, because its clock may be wrong: {skew.reason}",
            hint=f"set the clock of {node.host}",
        )


def has_evidence_of_clock_skew(node: NodeState, now: UnixSeconds) -> bool:
    """Return whether there is evidence that this machine's clock is wrong."""
    return (
        node.clock.detect_skew(now, boottime_ms(), _get_median_peer_clock_offset(node, now))
        is not None
    )


def make_clock_skew_warning(node: NodeState, caller: Moment) -> Problem | None:
    """Return a status warning about this node's clock, or None if it looks correct."""
    skew = detect_local_clock_skew(node, caller)
    if skew is None:
        return None
    consequence = ", so nothing is issued or renewed" if skew.blocks_issuance else ""
    return build_problem(
        ProblemCode.CLOCK_SKEWED,
        f"this machine's clock may be wrong{consequence}: {skew.reason}",
        build_action(advice=CLOCK_HINT),
    )


def detect_local_clock_skew(node: NodeState, caller: Moment) -> clock.ClockSkew | None:
    """Return the evidence that this machine's clock is wrong, or None."""
    return node.clock.detect_skew(
        caller.now, caller.now_ms, _get_median_peer_clock_offset(node, caller.now)
    )


def _get_median_peer_clock_offset(node: NodeState, now: UnixSeconds) -> clock.PeerClockOffset:
    return clock.median_peer_offset(node.presence.list_recent_clock_offsets_s(now))

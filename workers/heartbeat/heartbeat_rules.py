"""Sans-IO logic for member heartbeats: their content, recipients and schedule.

A node never sends a heartbeat to itself, which would always succeed and hide an outage. The plan's
targets are therefore filtered by host name here as well as in the broker.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.wire.base import copy_fields
from broker.wire.hosts.roster import HeartbeatAnswer, HeartbeatBody, HeartbeatPlan
from broker.wire.node import NodeEndpoint

TARGETS_MAX = 16
"""Maximum number of key holders to contact. Any beyond this are ignored."""

INTERVAL_MS_MAX = 60_000
"""Longest heartbeat interval that a response can request. Laptops sleep and clocks can be wrong."""

INTERVAL_MS_MIN = 250
"""Shortest heartbeat interval that a response can request."""


def select_heartbeat_recipients(plan: HeartbeatPlan, own_host: str) -> tuple[NodeEndpoint, ...]:
    """Return the key holders to send heartbeats to, without duplicates and without this node."""
    seen = {own_host.lower()}
    chosen: list[NodeEndpoint] = []
    for target in plan.targets:
        if target.host.lower() not in seen and target.addresses:
            seen.add(target.host.lower())
            chosen.append(target)
    return tuple(chosen[:TARGETS_MAX])


def get_reason_to_skip_heartbeat(plan: HeartbeatPlan, targets: Sequence[NodeEndpoint]) -> str:
    """Return the reason why no heartbeat can be sent, or an empty string."""
    if not targets:
        return "idle (no other key holder to send heartbeats to)"
    if not plan.pin:
        return "idle (the CA fingerprint is not known yet)"
    return ""


def build_heartbeat(plan: HeartbeatPlan, now: UnixSeconds, timer_s: int = 0) -> HeartbeatBody:
    """Build the heartbeat request from the broker's plan and the wall-clock time `now`."""
    return copy_fields(HeartbeatBody, plan, clock=now, timer_s=timer_s)


def omit_unneeded_reports(beat: HeartbeatBody, plan: HeartbeatPlan, host: str) -> HeartbeatBody:
    """Return the heartbeat for `host`, without the deployment reports unless it needs them."""
    if beat.deployments is None or beat.deployments.reports is None or host in plan.deployments_for:
        return beat
    return replace(beat, deployments=replace(beat.deployments, reports=None))


def compute_next_delay_ms(answers: Iterable[HeartbeatAnswer], interval_ms: int) -> int:
    """Return the delay until the next heartbeat: the shortest one requested, within bounds.

    Responses from a different CA are ignored.
    """
    requested = [
        answer.next_beat_ms for answer in answers if answer.valid and answer.next_beat_ms > 0
    ]
    return max(
        INTERVAL_MS_MIN,
        min([*requested, INTERVAL_MS_MAX] if requested else [interval_ms, INTERVAL_MS_MAX]),
    )


def compute_clock_skew_s(answer: HeartbeatAnswer, now: UnixSeconds) -> int:
    """Return how many seconds this node's clock is ahead of the responding key holder's."""
    return now - answer.clock

"""Tests for the content, targets and interval of member heartbeats."""

from typing import Any

import pytest

from broker.common.units import UnixSeconds
from broker.wire.hosts.roster import HeartbeatAnswer, HeartbeatPlan
from broker.wire.node import NodeEndpoint
from tests.support.workers.worker_loop_helpers import GOSSIP, PIN, endpoint
from workers.heartbeat import heartbeat_rules
from workers.heartbeat.heartbeat_rules import (
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    TARGETS_MAX,
    build_heartbeat,
    compute_clock_skew_s,
    get_reason_to_skip_heartbeat,
    select_heartbeat_recipients,
)

NOW = UnixSeconds(1_800_000_000)


def make_heartbeat_plan(*targets: NodeEndpoint, **changes: Any) -> HeartbeatPlan:
    """Return a `HeartbeatPlan` for node-b."""
    fields: dict[str, Any] = {
        "targets": targets,
        "pin": PIN,
        "served_serial": "0a",
        "served_not_after": NOW,
        "served": "served",
        "endpoint": endpoint("node-b"),
        "bundle_sequence": 7,
        "term": 3,
        "gossip": GOSSIP,
    }
    return HeartbeatPlan(**{**fields, **changes})


def make_heartbeat_reply(
    next_ms: int = 10_000, *, valid: bool = True, clock: int = NOW
) -> HeartbeatAnswer:
    """Return a CA key holder's reply to a member heartbeat."""
    return HeartbeatAnswer(
        valid=valid,
        primary=endpoint("node-a"),
        term=3,
        bundle_sequence=7,
        clock=UnixSeconds(clock),
        next_beat_ms=next_ms,
    )


def test_select_targets_excludes_this_node() -> None:
    targets = select_heartbeat_recipients(
        make_heartbeat_plan(endpoint("Node-B"), endpoint("node-a")), "node-b"
    )

    assert [target.host for target in targets] == ["node-a"]


def test_select_targets_removes_duplicates_and_limits_the_count() -> None:
    many = [endpoint(f"node-{number}") for number in range(TARGETS_MAX + 9)]

    assert (
        len(
            select_heartbeat_recipients(
                make_heartbeat_plan(endpoint("node-a"), endpoint("NODE-A")), "node-b"
            )
        )
        == 1
    )
    assert len(select_heartbeat_recipients(make_heartbeat_plan(*many), "node-b")) == TARGETS_MAX


def test_select_targets_skips_a_key_holder_without_addresses() -> None:
    nowhere = NodeEndpoint("node-a", (), 7642, 7643, "node-a.home.internal")

    assert select_heartbeat_recipients(make_heartbeat_plan(nowhere), "node-b") == ()


def test_reason_for_skipping_heartbeat_distinguishes_no_targets_from_no_ca_pin() -> None:
    assert "no other key holder" in get_reason_to_skip_heartbeat(make_heartbeat_plan(), ())
    assert "CA fingerprint" in get_reason_to_skip_heartbeat(
        make_heartbeat_plan(pin=""), (endpoint("node-a"),)
    )
    assert get_reason_to_skip_heartbeat(make_heartbeat_plan(), (endpoint("node-a"),)) == ""


def test_build_heartbeat_includes_plan_fields_and_wall_clock() -> None:
    body = build_heartbeat(make_heartbeat_plan(), NOW)

    assert (body.pin, body.served_serial, body.served, body.clock) == (PIN, "0a", "served", NOW)
    assert (body.bundle_sequence, body.term, body.endpoint) == (7, 3, endpoint("node-b"))
    assert body.gossip == GOSSIP


@pytest.mark.parametrize(
    ("asked", "expected"),
    [
        ([4_000, 9_000], 4_000),
        ([], 10_000),
        ([10**9], INTERVAL_MS_MAX),
        ([1], INTERVAL_MS_MIN),
        ([0], 10_000),
        ([-5], 10_000),
    ],
)
def test_next_heartbeat_uses_the_shortest_requested_interval_within_bounds(
    asked: list[int], expected: int
) -> None:
    assert (
        heartbeat_rules.compute_next_delay_ms([make_heartbeat_reply(ms) for ms in asked], 10_000)
        == expected
    )


def test_next_heartbeat_ignores_the_interval_requested_by_another_ca() -> None:
    assert (
        heartbeat_rules.compute_next_delay_ms([make_heartbeat_reply(60_000, valid=False)], 10_000)
        == 10_000
    )


def test_configured_heartbeat_interval_is_capped_at_the_maximum() -> None:
    """The interval must stay short because a laptop may be suspended in the middle of a wait."""
    assert heartbeat_rules.compute_next_delay_ms([], 3_600_000) == INTERVAL_MS_MAX


def test_clock_skew_is_positive_when_this_node_is_ahead() -> None:
    assert compute_clock_skew_s(make_heartbeat_reply(clock=NOW - 9), NOW) == 9

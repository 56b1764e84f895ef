"""Track which key holders have stopped answering this node's heartbeats.

A plain member remembers that across broker runs. A timer member's broker runs for about a second,
so no single run sees a silence that is long enough to act on.
"""

import msgspec

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.state import LOST_AFTER_HEARTBEATS, NodeState
from broker.wire.events import RosterSyncRequested
from broker.wire.hosts.enrollment import PrimaryContact

LOCAL_KEY = "silent-key-holders"
RESAVE_DIFFERENCE_S = 60
"""The stored times are converted between two clocks, so a smaller difference is not a change."""


def count_heartbeat(node: NodeState, batch: Batch, hosts: list[str]) -> None:
    """Count a heartbeat that is about to be sent to these key holders.

    A replaced CA refuses heartbeats but passes on its successor's bundle, so ask for that once.
    """
    view = node.mesh_view
    view.unanswered = {host: view.unanswered.get(host, 0) + 1 for host in hosts}
    if LOST_AFTER_HEARTBEATS in view.unanswered.values():
        batch.publish(RosterSyncRequested())


def record_answer(node: NodeState, host: str, now_ms: Millis) -> None:
    """Record that a key holder answered at one of its known addresses."""
    node.mesh_view.answered_ms[host] = now_ms
    node.mesh_view.unanswered.pop(host, None)


def describe_primary_contact(node: NodeState, now_ms: Millis) -> PrimaryContact | None:
    """Return what this node can tell a restored CA about the primary that it sends heartbeats."""
    primary = node.get_remote_primary_endpoint()
    view = node.mesh_view
    if primary is None or node.role == "primary":
        return None
    heard_ms_ago = None if view.primary_heard_ms is None else now_ms - view.primary_heard_ms
    return PrimaryContact(primary.host, heard_ms_ago, view.is_lost(primary.host))


def load(node: NodeState) -> None:
    """Continue the stored silences. Every key holder counts as silent until it first answers."""
    if node.role != "member":
        return
    stored = _read(node)
    now = wall_clock_s()
    node.mesh_view.unanswered = dict.fromkeys(stored, LOST_AFTER_HEARTBEATS)
    node.mesh_view.answered_ms = {
        host: Millis(node.core.started_ms - 1 - max(0, now - stored.get(host, now)) * 1000)
        for host in node.get_other_key_holder_endpoints()
    }


def save(node: NodeState, batch: Batch) -> None:
    """Store when each silent key holder last answered. Nothing is written if that is unchanged."""
    now_ms = boottime_ms()
    recent_ms = max(node.core.started_ms, now_ms - node.settings.failover.grace.ms)
    silent = {
        host: batch.now - (now_ms - at_ms) // 1000
        for host, at_ms in node.mesh_view.answered_ms.items()
        if at_ms < recent_ms and node.role == "member"
    }
    stored = _read(node)
    if silent.keys() != stored.keys() or any(
        abs(at - stored[host]) > RESAVE_DIFFERENCE_S for host, at in silent.items()
    ):
        batch.set_node_local_value(LOCAL_KEY, msgspec.msgpack.encode(silent))


def _read(node: NodeState) -> dict[str, int]:
    raw = node.ledger.get_local_value(LOCAL_KEY)
    return msgspec.msgpack.decode(raw, type=dict[str, int]) if raw else {}

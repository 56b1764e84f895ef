"""Persist member presence in batches, outside the journal, and derive heartbeat timing."""

import msgspec

from broker.clock import boottime_ms
from broker.core.batch import Batch
from broker.ledger.ledger import Ledger
from broker.node.deployments import save_changed_reports
from broker.node.logic.presence import MemberPresence
from broker.node.state import NodeState

RESAVE_INTERVAL_MS = 600_000
"""How often to save values that change with every heartbeat. Each write wears an SD card."""

_encoder = msgspec.msgpack.Encoder()


def load_saved_member_presence(ledger: Ledger) -> dict[str, MemberPresence]:
    """Load the presence rows saved by the previous broker process."""
    return {
        member_id: msgspec.msgpack.decode(raw, type=MemberPresence)
        for member_id, raw in ledger.load_last_heartbeats().items()
    }


def save_changed_member_presence(node: NodeState, batch: Batch, *, with_timestamps: bool) -> None:
    """Write all changed presence rows and deployment reports in one batch."""
    save_changed_reports(node, batch)
    rows = node.presence.get_unsaved_rows_and_mark_clean(with_timestamps=with_timestamps)
    if rows:
        batch.on_rollback.append(lambda: node.presence.mark_dirty(rows))
        batch.save_last_member_heartbeats({key: _encoder.encode(row) for key, row in rows.items()})


HEARTBEATS_PER_S = 1000
"""Target maximum heartbeat rate for one primary. Larger meshes get a longer interval."""


HEARTBEAT_TIMEOUT_S_MIN = 2


def compute_heartbeat_interval_ms(node: NodeState) -> int:
    """Return the interval between a member's heartbeats, scaled to the size of the mesh."""
    spread_ms = node.get_roster_summary().members * 1000 // HEARTBEATS_PER_S
    return max(node.settings.heartbeat.interval.ms, spread_ms)


def compute_heartbeat_timeout_s(node: NodeState) -> int:
    """Return how many seconds after its last heartbeat a member still counts as online."""
    silent_ms = compute_heartbeat_interval_ms(node) * node.settings.heartbeat.suspect_after
    return max(HEARTBEAT_TIMEOUT_S_MIN, -(-silent_ms // 1000))


def compute_possibly_online_timeout_s(node: NodeState) -> int:
    """Return how many seconds after its last known heartbeat a member may still be online.

    Just after a crash, the saved times of members that are online can be `RESAVE_INTERVAL_MS` old.
    """
    timeout_s = compute_heartbeat_timeout_s(node)
    is_starting = boottime_ms() - node.core.started_ms < timeout_s * 1000
    return timeout_s * 2 + RESAVE_INTERVAL_MS // 1000 if is_starting else timeout_s

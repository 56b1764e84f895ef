"""Persist member presence in batches, outside the journal, and derive heartbeat timing."""

import msgspec

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.host_reports.presence import MISSED_RUNS_MAX, MemberPresence
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import host_services
from broker.server.engine.peers.deployments import save_changed_reports
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MemberRow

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
    if node.presence.ids():
        node.presence.mark_silent(wall_clock_s(), compute_possibly_online_timeout_s(node))
    rows = node.presence.get_unsaved_rows_and_mark_clean(with_timestamps=with_timestamps)
    if rows:
        batch.on_rollback.append(lambda: node.presence.mark_dirty(rows))
        batch.save_last_member_heartbeats({key: _encoder.encode(row) for key, row in rows.items()})


HEARTBEATS_PER_S = 40
"""The rate that costs a key holder under a fifth of a core. Larger meshes get a longer interval."""
SPREAD_MS_MAX = 50_000
"""Keeps a member's connection open, and lets it learn of a revocation within a minute."""
HEARTBEATS_PER_S_MAX = 1000
"""The rate at which the interval grows again, because one core could not keep up."""


HEARTBEAT_TIMEOUT_S_MIN = 2


def compute_heartbeat_interval_ms(node: NodeState) -> int:
    """Return the interval between a member's heartbeats, scaled to the size of the mesh."""
    return scale_heartbeat_interval_ms(
        node.settings.heartbeat.interval.ms, node.get_roster_summary().members
    )


def scale_heartbeat_interval_ms(configured_ms: int, members: int) -> int:
    spread_ms = min(members * 1000 // HEARTBEATS_PER_S, SPREAD_MS_MAX)
    return max(configured_ms, spread_ms, members * 1000 // HEARTBEATS_PER_S_MAX)


def compute_heartbeat_timeout_s(node: NodeState) -> int:
    """Return how many seconds after its last heartbeat a member still counts as online."""
    silent_ms = compute_heartbeat_interval_ms(node) * node.settings.heartbeat.suspect_after
    return max(HEARTBEAT_TIMEOUT_S_MIN, -(-silent_ms // 1000))


def compute_possibly_online_timeout_s(node: NodeState) -> int:
    """Return how many seconds after its last known heartbeat a member may still be online.

    Just after a crash, the saved times of members that are online can be `RESAVE_INTERVAL_MS` old.
    Times that come from a backup get no such allowance.
    """
    timeout_s = compute_heartbeat_timeout_s(node)
    if boottime_ms() - node.core.started_ms >= timeout_s * 1000 or node.hold_reason():
        return timeout_s
    since_restore_s = wall_clock_s() - (node.restored_at() or 0)
    return max(timeout_s, min(timeout_s * 2 + RESAVE_INTERVAL_MS // 1000, since_restore_s))


def get_last_seen_time(node: NodeState, row: MemberRow, now: UnixSeconds) -> UnixSeconds | None:
    """Return when a member was last seen, by heartbeat or through the election."""
    active = row.state == "active"
    if active and row.host == node.host and not node.paths.is_rehearsal:
        return now
    presence = node.presence.get(row.member_id)
    beat_at = presence.seen_at if presence else None
    election = node.election
    if not active or election is None:
        return beat_at
    if election.contacts.has_lost_database(row.host):
        return beat_at  # it still probes, but can no longer report on its services
    # A primary sends no member heartbeats, so use the election's contact times. This also
    # covers a former primary.
    is_leader = election.leader is not None and election.leader.host == row.host
    now_ms = boottime_ms()
    contact_ms = election.contacts.get_last_contact_time_ms(row.host)
    if is_leader:
        contact_ms = Millis(now_ms - election.silent_ms(now_ms))
    if contact_ms is None:
        return beat_at
    contact_at = UnixSeconds(now - (now_ms - contact_ms) // 1000)
    return contact_at if beat_at is None else max(contact_at, beat_at)


def list_unreported_key_holders(node: NodeState) -> list[MemberRow]:
    """Return those that never sent this node a heartbeat, such as the primary that it replaced."""
    others = (row for row in node.ledger.list_ca_key_holders() if row.host != node.host)
    return [row for row in others if node.presence.get(row.member_id) is None]


def has_reported_since(node: NodeState, member_id: str, at: int) -> bool:
    presence = node.presence.get(member_id)
    return presence is not None and presence.seen_at >= at


def is_silent_since_restore(node: NodeState, member_id: str, restored_at: int | None) -> bool:
    """Return whether another member's last report, if there is one, comes from a backup."""
    is_own = node.membership is not None and member_id == node.membership.member_id
    return not (restored_at is None or is_own or has_reported_since(node, member_id, restored_at))


def is_offline(node: NodeState, row: MemberRow | None, now: UnixSeconds) -> bool:
    """Return whether a member's last report is too old to count as an observation."""
    if row is None:
        return False
    timeout_s = node.presence.get_timeout_s(row.member_id, compute_possibly_online_timeout_s(node))
    return is_overdue(node, get_last_seen_time(node, row, now), timeout_s, row, now)


def is_unconfirmed(node: NodeState, member_id: str, seen_at: int | None, now: int) -> bool:
    """Return whether the last heartbeat is too old, without the allowance for a recent start."""
    timeout_s = node.presence.get_timeout_s(member_id, compute_heartbeat_timeout_s(node))
    return seen_at is not None and now - seen_at > timeout_s


def has_fresh_reports(node: NodeState, member_id: str, now: UnixSeconds) -> bool:
    """Return whether the good news in a member's reports may still be shown."""
    row = node.ledger.member(member_id)
    return row is not None and not (
        is_offline(node, row, now)
        or is_unconfirmed(node, member_id, get_last_seen_time(node, row, now), now)
        or node.deployments.get_host(member_id).is_stalled
    )


def is_overdue(
    node: NodeState, seen_at: UnixSeconds | None, timeout_s: int, row: MemberRow, now: UnixSeconds
) -> bool:
    """Like `is_offline`, for a caller that already has the member's times."""
    if node.election is not None and row.host in node.election.attendance.stopped:
        return True
    beat = node.presence.get(row.member_id)
    if beat is not None and beat.went_silent and beat.seen_at == seen_at:
        return True
    if seen_at is not None:
        return now - seen_at > timeout_s
    if record := host_services.read_journal(node).get(row.member_id):
        timeout_s += record.duties.timer_s * MISSED_RUNS_MAX
        return boottime_ms() - node.duties.since_ms > timeout_s * 1000
    # A former primary has left reports, but no heartbeat whose time a restart would preserve.
    has_reported = node.deployments.get(row.member_id) is not None
    return has_reported and boottime_ms() - node.core.started_ms > timeout_s * 1000

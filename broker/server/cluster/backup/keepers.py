"""Choose the members that keep a copy of the backup.

The recovery kit and a keeper's disk yield the CA, so the automatic choice changes rarely. It is not
journaled, which older standbys could not read. A new primary prefers the hosts that have a copy.
"""

from broker.common.units import DAY_S, HOUR_S, Millis, UnixSeconds
from broker.server.cluster.backup.state import BackupState, Uptime
from broker.server.cluster.replication import key_custody
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import host_services, presence
from broker.server.ledger.rows import MemberRow
from broker.wire.backup_copies import KEEPERS_MAX

ABSENCE_S_MAX = 6 * HOUR_S
"""A keeper that is off for longer gives way to a host that has been on for `PROVEN_UPTIME_S`."""
PROVEN_UPTIME_S = DAY_S


def find_obstacle(node: NodeState, member: MemberRow) -> str:
    """Return why a member cannot keep copies, as a predicate for its name, or ""."""
    beat = node.presence.get(member.member_id)
    if member.state != "active":
        return "has left, rejoined or been revoked"
    if member.role != "member" or member.nominated:
        return "is a key holder"
    if beat is not None and beat.timer_s:
        return "runs from a timer"
    if beat is not None and beat.copies is None:
        return "runs an older certmesh release"
    if key_custody.has_trusted_key(node.ledger, member):
        return "has had the CA key since the last rollover"
    return ""


def list_current(backups: BackupState) -> list[MemberRow]:
    """Return the keepers according to the setting and the roster as they are now."""
    setting, saved = backups.ledger.get_backup_copies_setting(), backups.copies.saved
    if setting.mode != "auto":
        return _list_eligible(backups.node, setting.member_ids)
    return _list_eligible(backups.node, saved.keepers if saved.term == backups.node.term else ())


def record_uptime(backups: BackupState, member_id: str, now: UnixSeconds) -> None:
    uptimes = backups.copies.uptimes
    uptimes[member_id] = Uptime(uptimes[member_id].since if member_id in uptimes else now, now)


def choose(backups: BackupState, now_ms: Millis, now: UnixSeconds) -> tuple[str, ...]:
    """Return the member IDs of the keepers, with vacancies filled if the choice is automatic."""
    node, copies = backups.node, backups.copies
    timeout_s = presence.compute_heartbeat_timeout_s(node)
    copies.uptimes = {key: up for key, up in copies.uptimes.items() if now - up.until <= timeout_s}
    current = [member.member_id for member in list_current(backups)]
    if backups.ledger.get_backup_copies_setting().mode != "auto":
        return tuple(current)
    chosen = [key for key in current if not node.deployments.get_host(key).often_off]
    absent = [key for key in chosen if _is_long_absent(node, key, now)]
    if len(chosen) == KEEPERS_MAX and not absent:
        return tuple(chosen)
    candidates = set(node.presence.copy_holder_ids)
    has_heard_all = len(copies.uptimes) + 1 >= node.get_roster_summary().members
    if node.term == 1 or has_heard_all or now_ms - copies.serving_since_ms >= timeout_s * 1000:
        candidates |= copies.uptimes.keys()
    if len(chosen) == KEEPERS_MAX:
        proven = {key for key, up in copies.uptimes.items() if now - up.since >= PROVEN_UPTIME_S}
        candidates &= proven
    ranked = _rank(node, candidates - set(chosen))
    if ranked and len(chosen) == KEEPERS_MAX:
        chosen.remove(absent[0])
    return (*chosen, *ranked)[:KEEPERS_MAX]


def _rank(node: NodeState, member_ids: set[str]) -> list[str]:
    """Return the suitable members: those with a copy first, then servers, then the oldest."""
    usually_on = tuple(key for key in member_ids if not node.deployments.get_host(key).often_off)
    members = sorted(
        _list_eligible(node, usually_on),
        key=lambda member: (
            member.member_id not in node.presence.copy_holder_ids,
            host_services.get(node, member.member_id) == host_services.NONE,
            member.joined_at,
            member.host,
        ),
    )
    return [member.member_id for member in members]


def _list_eligible(node: NodeState, member_ids: tuple[str, ...]) -> list[MemberRow]:
    members = map(node.ledger.member, member_ids)
    return [member for member in members if member and not find_obstacle(node, member)]


def _is_long_absent(node: NodeState, member_id: str, now: UnixSeconds) -> bool:
    beat = node.presence.get(member_id)
    return beat is None or now - beat.seen_at > ABSENCE_S_MAX

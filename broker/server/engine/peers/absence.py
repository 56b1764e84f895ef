"""Decide whether anybody has to care that a host is switched off."""

from broker.common.units import UnixSeconds
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import host_services, presence


def is_off_without_duties(node: NodeState, member_id: str, now: UnixSeconds) -> bool:
    """Return whether a plain member is offline, and no client relies on it."""
    if not _is_offline_member(node, member_id, now):
        return False
    owed = host_services.get(node, member_id)
    if owed.services or owed.host or owed.ssh_logins or owed.check:
        return False
    if node.deployments.get(member_id) is not None:
        return True
    return all(one.use == "client" for one in node.ledger.list_services_of_member(member_id))


def can_renew_later(node: NodeState, member_id: str, now: UnixSeconds) -> bool:
    """Return whether a host is off without being missed, and renews by itself when it starts."""
    if node.role not in {"primary", "standby"} or not _is_offline_member(node, member_id, now):
        return False
    mesh = node.get_mesh_row()
    row = node.ledger.member(member_id)
    if mesh is None or row is None or not mesh.policy.expired_grace_s:
        return False
    if now > (row.serving_until or 0) + mesh.policy.expired_grace_s:
        return False
    return host_services.get(node, member_id).often_off or is_off_without_duties(
        node, member_id, now
    )


def _is_offline_member(node: NodeState, member_id: str, now: UnixSeconds) -> bool:
    row = node.ledger.member(member_id)
    if row is None or row.role != "member":
        return False
    # A new primary may never have heard from the host.
    seen_at = presence.get_last_seen_time(node, row, now)
    return seen_at is None or presence.is_offline(node, row, now)

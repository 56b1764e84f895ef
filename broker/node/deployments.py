"""Keep the deployment reports of members' services, and exchange them in heartbeats.

Members report to every key holder, and the primary reports to its standbys in its replies, so the
next primary already has all reports. Each side names the copy that it holds, and a copy that was
lost or is out of date, as after a restore, is sent again.
"""

from functools import partial

import msgspec

from broker.core.batch import Batch
from broker.ledger.ledger import Ledger
from broker.node.logic import deployments
from broker.node.state import NodeState
from broker.wire.deployments import DeploymentExchange, DeploymentReport
from broker.wire.events import DeploymentsChanged

LOCAL_PREFIX = "deployments."


def load_saved_reports(ledger: Ledger) -> deployments.DeploymentTable:
    return deployments.DeploymentTable(
        {
            member_id: msgspec.msgpack.decode(raw, type=deployments.MemberDeployments)
            for member_id, raw in ledger.list_local_values(LOCAL_PREFIX).items()
        }
    )


def save_changed_reports(node: NodeState, batch: Batch) -> None:
    table = node.deployments
    if not table.unsaved:
        return
    changed, table.unsaved = table.unsaved, set()
    batch.on_rollback.append(lambda: table.unsaved.update(changed))
    for member_id in changed:
        key, row = LOCAL_PREFIX + member_id, table.get(member_id)
        if row is None:
            batch.run_unreplicated_ledger_write(partial(Ledger.delete_local_value, key=key))
        else:
            batch.set_node_local_value(key, msgspec.msgpack.encode(row))


def record_own_reports(
    node: NodeState, batch: Batch, reports: tuple[DeploymentReport, ...]
) -> None:
    """Store what the renewal worker reports, and have a change sent to the key holders at once."""
    if node.membership is None:
        return
    before = node.deployments.get(node.membership.member_id)
    if before is not None and before.reports == reports:
        return
    reports = deployments.shorten_to_fit(reports)
    digest = deployments.compute_digest(reports)
    if before is None or before.digest != digest:
        _store(node, node.membership.member_id, digest, reports)
        if before is not None or reports:
            batch.publish(DeploymentsChanged())


def record_peer_reports(
    node: NodeState, member_id: str, exchange: DeploymentExchange | None
) -> None:
    """Store the reports in a heartbeat or reply of the authenticated member `member_id`."""
    if exchange is None:  # an older release, which would never correct what is stored
        node.deployments.remove([member_id])
    elif exchange.reports is not None and exchange.digest != node.deployments.get_digest(member_id):
        _store(node, member_id, exchange.digest, deployments.shorten_to_fit(exchange.reports))


def record_copy_held_by(
    node: NodeState, batch: Batch, host: str, exchange: DeploymentExchange | None
) -> None:
    """Note which of this node's reports a key holder has, according to its heartbeat reply."""
    held_by = node.deployments.held_by
    if exchange is None:
        held_by.pop(host, None)
    elif held_by.get(host) != exchange.held:
        held_by[host] = exchange.held
        if exchange.held != _get_own_digest(node):
            batch.publish(DeploymentsChanged())


def list_hosts_with_outdated_copy(node: NodeState, hosts: list[str]) -> tuple[str, ...]:
    """Return those of `hosts` that need this node's reports.

    A host that has not said what it holds gets none, since an older one may refuse their size.
    """
    digest = _get_own_digest(node)
    return tuple(host for host in hosts if node.deployments.held_by.get(host, digest) != digest)


def build_exchange(node: NodeState, peer_id: str, *, with_reports: bool) -> DeploymentExchange:
    """Describe this node's reports, and its copy of those of the member `peer_id`."""
    own = node.deployments.get(node.membership.member_id) if node.membership else None
    return DeploymentExchange(
        digest=own.digest if own else "",
        held=node.deployments.get_digest(peer_id),
        reports=own.reports if own and with_reports else None,
    )


def build_reply(
    node: NodeState, member_id: str, received: DeploymentExchange | None, *, is_standby: bool
) -> DeploymentExchange | None:
    """Answer a heartbeat. Only the primary sends its own reports, and only to a standby."""
    if received is None:
        return None
    is_wanted = is_standby and node.role == "primary" and received.held != _get_own_digest(node)
    return build_exchange(node, member_id, with_reports=is_wanted)


def _get_own_digest(node: NodeState) -> str:
    return node.deployments.get_digest(node.membership.member_id) if node.membership else ""


def _store(
    node: NodeState, member_id: str, digest: str, reports: tuple[DeploymentReport, ...]
) -> None:
    watch_from = min(
        (_compute_watch_time(node.ledger, r) for r in reports), default=deployments.NEVER
    )
    node.deployments.store(member_id, deployments.MemberDeployments(digest, reports, watch_from))


def _compute_watch_time(ledger: Ledger, report: DeploymentReport) -> int:
    """Return 0 for a report of a problem, or else when the last third of the lifetime begins."""
    if report.detail or report.state in {"failed", "stale"}:
        return 0
    if report.not_after is None:
        return deployments.NEVER
    guest = ledger.find_active_guest_by_label(report.label)
    return report.not_after - (guest.lifetime_s // 3 if guest else 0)

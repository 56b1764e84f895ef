"""Supply this node's check with the sites' lists, and track which hosts apply the current ones."""

from broker.common import sealed_lists
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.logic import revocations
from broker.server.engine.peers.presence import compute_heartbeat_timeout_s
from broker.server.holders.revocation_publishing import proxy_checks
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.server.ledger.rows import MemberRow
from broker.wire.certificates.deployments import DeploymentReport
from broker.wire.ids import Service
from broker.wire.people.sites import SiteState
from broker.wire.revocation import site_lists as wire


@handler(by=Service.GATEWAY)
def get_site_lists(
    publishing: PublishingState, _batch: Batch, _caller: Caller, _request: wire.GetSiteLists
) -> wire.SiteListsReply:
    """Return the bundle's lists, minus every withdrawal that this node remembers.

    A restored primary signs a bundle with the old entries before any host has returned those.
    """
    node = publishing.node
    bundle = node.mesh_view.newest_bundle
    if bundle is None or node.membership is None:
        return wire.SiteListsReply()
    lists = wire.SealedLists()
    if bundle.site_lists is not None:
        keys = [key.partition(":") for key in proxy_checks.list_known_revocations(node)]
        lists = sealed_lists.remove_revoked(
            bundle.site_lists,
            (identifier for kind, _, identifier in keys if kind == revocations.GRANT_KIND),
            (identifier for kind, _, identifier in keys if kind == "guest"),
        )
    member_id = node.membership.member_id
    return wire.SiteListsReply(
        lists, member_id, bundle.head.term, bundle.bundle_sequence, node.host
    )


def get_own_report(publishing: PublishingState, now_ms: Millis) -> wire.SiteChecks | None:
    is_running = proxy_checks.get_crl_number_in_use(publishing, now_ms) is not None
    return publishing.site_checks if is_running else None


def get_report(
    publishing: PublishingState, caller: Caller, member_id: str
) -> wire.SiteChecks | None:
    """Return what a member's check last reported, or None if no proxy asks it for a list."""
    node = publishing.node
    if node.membership is not None and node.membership.member_id == member_id:
        return get_own_report(publishing, caller.now_ms)
    presence = node.presence.get(member_id)
    return presence.site_checks if presence is not None else None


def get_state(
    publishing: PublishingState, caller: Caller, host: MemberRow, service: str
) -> SiteState:
    """Judge by the bundle that the check has loaded, because a new CRL alone changes no list."""
    node = publishing.node
    presence = node.presence.get(host.member_id)
    online_since = caller.now - compute_heartbeat_timeout_s(node)
    if host.host != node.host and (presence is None or presence.seen_at < online_since):
        return "away"
    if node.deployments.get_host(host.member_id).has_open_site:
        return "bypassed"
    report = get_report(publishing, caller, host.member_id)
    deployment = node.deployments.find_report(host.member_id, service)
    if report is None or service not in report.asked or _is_written_without_list(deployment):
        return "unchecked"
    current = (node.ledger.term, node.get_last_bundle_change_sequence())
    is_current = (report.term, report.bundle_sequence) == current
    return "enforced" if is_current and service not in report.closing else "lacking"


def _is_written_without_list(deployment: DeploymentReport | None) -> bool:
    """The check remembers for a while that a site asked, but its host knows what it wrote since."""
    setup = deployment.setup if deployment else None
    return setup is not None and bool(setup.backend) and not setup.has_list

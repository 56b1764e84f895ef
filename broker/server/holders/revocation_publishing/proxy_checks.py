"""Supply this node's revocation check with its data, and track which CRL each node's check uses."""

import zlib

from msgspec.structs import replace

from broker.common.errors import UnavailableError
from broker.common.units import Millis
from broker.server.authority.revocation import memory, ssh_trust
from broker.server.authority.signing import crl, trust
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller, Moment
from broker.server.engine.core.handler import handler
from broker.server.engine.node.logic import revocations
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import peer_auth
from broker.server.engine.peers.deployments import record_own_reports
from broker.server.engine.peers.presence import compute_heartbeat_timeout_s, has_reported_since
from broker.server.holders.revocation_publishing.protection import HostSites
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.server.rules.pki import ssh_identities
from broker.wire.base import Ack
from broker.wire.certificates.deployments import HostReport
from broker.wire.events import DeploymentsChanged, WorkAvailable
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.ids import Service
from broker.wire.revocation import checks as wire
from broker.wire.revocation import site_reports
from broker.wire.revocation.site_lists import SiteChecks

HOLDERS_MAX = 12_000
BLOCKS_MAX = 2_000
"""Twice what a bundle holds. With its serials, that still fits in one message."""
LOCAL_OPEN_SITES = "check.open_sites"
SITES_TTL_MS = 120_000
REPORT_TTL_MS = 10_000
"""The gateway reports every second. After this long without a report, the check is off or down."""


@handler(by=Service.GATEWAY)
def get_check_state(
    publishing: PublishingState, batch: Batch, caller: Caller, request: wire.GetCheckState
) -> wire.CheckState:
    """Record which CRL the check uses, and return its other inputs if anything has changed.

    The bundle's serials arrive before the CRL, and also when the CRL is too large to serve or
    the disk is full.
    """
    before = get_crl_number_in_use(publishing, caller.now_ms)
    publishing.check_report = (request.crl_number, caller.now_ms)
    is_news = request.site_checks != publishing.site_checks
    publishing.site_checks = request.site_checks
    if is_news or before is None or request.crl_number > before:
        batch.publish(DeploymentsChanged())  # sends a heartbeat now
    crls = crl.get_or_sign_crls(publishing.authority, batch, caller.now)
    issuers = trust.list_trusted_issuing_certs(publishing.authority)
    bundle = publishing.node.mesh_view.newest_bundle
    position = (bundle.head.term, bundle.bundle_sequence) if bundle else ()
    version = f"{crls.number if crls else 0} {position} {zlib.crc32(b''.join(issuers))}"
    if (held := publishing.node.get_held_lists(caller.now_ms)) is not None:
        version += f" held {held.digest}"  # its own bundle and CRL no longer change
    if version == request.version:
        return wire.CheckState(version)
    if _get_own_report(publishing.node).site_tests is not None:
        batch.publish(WorkAvailable(Service.RENEWAL))  # it tests the sites after each change
    serials = (*bundle.revoked_serials, *bundle.outgrown_serials) if bundle else ()
    if held is not None:
        adopted = memory.list_revoked_serials_missing_from_journal(publishing.node, caller.now)
        serials += tuple(adopted)[-revocations.BUNDLE_REVOKED_MAX :]
    return wire.CheckState(version, issuers, serials, _list_revoked_holders(publishing.node))


@handler(by=Service.RENEWAL)
def report_sites(
    publishing: PublishingState, batch: Batch, caller: Caller, request: wire.ReportSites
) -> Ack:
    """A site stays open, also across a restart, until the check has refused a request to it."""
    before = list_open_sites(publishing)
    publishing.sites = request
    publishing.sites_until_ms = caller.now_ms + SITES_TTL_MS
    still_open = (site for site in before if site not in request.enforcing)
    if set(after := [*request.admitting, *still_open]) != set(before):
        kept = list(dict.fromkeys(after))[: wire.SITES_MAX]
        batch.set_node_local_value(LOCAL_OPEN_SITES, " ".join(kept).encode())
    results = {
        **dict.fromkeys(request.untested, site_reports.UNTESTED),
        **dict.fromkeys(request.enforcing, site_reports.PASSED),
        **dict.fromkeys(request.admitting, site_reports.ADMITTING),
        **dict.fromkeys(request.failing, site_reports.FAILING),
    }
    results |= {site: site_reports.ADMITTING for site in after if site in request.untested}
    tests = site_reports.SiteTests(
        request.term, request.bundle_sequence, site_reports.fit_results(results)
    )
    report = replace(_get_own_report(publishing.node), site_tests=tests if results else None)
    record_own_reports(publishing.node, batch, host=report)
    return Ack()


@handler(by=Service.RENEWAL)
def report_inspection(
    publishing: PublishingState, batch: Batch, _caller: Caller, request: wire.ReportInspection
) -> Ack:
    """The host's report is stored, so a finding outlasts a restart."""
    report = replace(_get_own_report(publishing.node), inspection=request.inspection)
    record_own_reports(publishing.node, batch, host=report)
    return Ack()


def _get_own_report(node: NodeState) -> HostReport:
    return node.deployments.get_host(node.membership.member_id if node.membership else "")


def get_own_site_checks(publishing: PublishingState, now_ms: Millis) -> SiteChecks | None:
    is_running = get_crl_number_in_use(publishing, now_ms) is not None
    return publishing.site_checks if is_running else None


def describe_sites(publishing: PublishingState, at: Moment, member_id: str) -> HostSites:
    """Collect what this node knows about a member's sites."""
    node = publishing.node
    view = node.mesh_view
    current = _get_version(view.newest_bundle)
    if node.role == "primary":
        current = (node.ledger.term, node.get_last_bundle_change_sequence())
    report = node.deployments.get_host(member_id)
    if node.membership is not None and node.membership.member_id == member_id:
        checks = get_own_site_checks(publishing, at.now_ms)
        stored = current if node.role == "primary" else _get_version(view.bundle)
        return HostSites(report, checks, is_online=True, current=current, stored=stored)
    presence = node.presence.get(member_id)
    if presence is None:
        return HostSites(report, None, is_online=False, current=current, stored=(0, 0))
    is_online = presence.seen_at >= at.now - compute_heartbeat_timeout_s(node)
    stored = (presence.bundle_term, presence.bundle_sequence)
    return HostSites(report, presence.site_checks, is_online, current, stored)


def _get_version(bundle: TrustBundleContents | None) -> tuple[int, int]:
    return (bundle.head.term, bundle.bundle_sequence) if bundle else (0, 0)


def list_open_sites(publishing: PublishingState) -> list[str]:
    return (publishing.ledger.get_local_value(LOCAL_OPEN_SITES) or b"").decode().split()


@handler(by=Service.ROSTER_SYNC)
def get_revoked_holders(
    publishing: PublishingState, _batch: Batch, _caller: Caller, _request: wire.GetRevokedHolders
) -> wire.RevokedHolders:
    if publishing.ledger.is_offline and publishing.node.mesh_view.bundle is None:
        raise UnavailableError("this host has no trust bundle yet")  # its file must stay as it is
    return _list_revoked_holders(publishing.node)


def list_known_revocations(node: NodeState) -> list[str]:
    """Return the keys in the trust bundle, and then the remembered ones that it omits."""
    listed: dict[str, int] = {}
    for bundle in filter(None, (node.mesh_view.unstored_bundle, node.mesh_view.bundle)):
        listed |= revocations.list_revocations_in_bundle(bundle)
    return list(listed | node.mesh_view.revocations.omitted)


def _list_revoked_holders(node: NodeState) -> wire.RevokedHolders:
    holder_ids = []
    people = []
    for key in list_known_revocations(node):
        kind, _, identifier = key.partition(":")
        if kind in {revocations.MEMBER_KIND, "guest"}:
            holder_ids.append(identifier)
        elif kind == "person" and (block := ssh_trust.parse_block_id(identifier)):
            people.append(wire.Block(block[0], ssh_identities.get_serial_time(block[2])))
    return wire.RevokedHolders(tuple(holder_ids[:HOLDERS_MAX]), tuple(people[:BLOCKS_MAX]))


def get_crl_number_in_use(publishing: PublishingState, now_ms: Millis) -> int | None:
    """Return the number of the CRL that this node's check uses, or None if no check is running."""
    if publishing.check_report is None:
        return None
    number, reported_ms = publishing.check_report
    return number if now_ms - reported_ms < REPORT_TTL_MS else None


@handler(by=Service.CONSOLE, forward=True)
def list_checking_nodes(
    publishing: PublishingState, batch: Batch, caller: Caller, _request: wire.ListCheckingNodes
) -> wire.CheckingNodesView:
    """List the nodes whose last heartbeat reported a running check."""
    node = publishing.node
    ledger = publishing.ledger
    node.require_active_primary_role()
    own = get_crl_number_in_use(publishing, caller.now_ms)
    nodes = []
    if own is not None and node.membership:
        entry = wire.CheckingNode(node.host, own, online=True)
        nodes.append(
            _add_sites(entry, describe_sites(publishing, caller, node.membership.member_id))
        )
    online_since = caller.now - compute_heartbeat_timeout_s(node)
    for member_id in node.presence.ids():
        presence = node.presence.get(member_id)
        if presence is None or presence.check_crl is None:
            continue
        member = ledger.member(member_id)
        if member is not None and member.state == "active" and member.host != node.host:
            is_online = presence.seen_at >= online_since
            entry = wire.CheckingNode(member.host, presence.check_crl, is_online)
            nodes.append(_add_sites(entry, describe_sites(publishing, caller, member_id)))
    nodes.sort(key=lambda each: (each.crl_number, each.host))
    crls = crl.get_or_sign_crls(publishing.authority, batch, caller.now)
    version = (ledger.term, ledger.get_last_bundle_change_sequence())
    is_current = crls is not None and crls.crl and (crls.term, crls.bundle_sequence) == version
    # A host may have enabled the check after the backup that its last report comes from.
    known = {node.host, *(each.host for each in nodes)}
    since = node.restored_at() or 0
    unreported = sorted(
        host
        for member_id, host in ledger.list_active_member_ids_and_hosts()
        if host not in known and not has_reported_since(node, member_id, since)
    )
    unreported += peer_auth.list_missing_from_roster(node, caller.now)
    return wire.CheckingNodesView(
        crls.number if crls and is_current else None,
        tuple(nodes[: wire.CHECKING_NODES_MAX]),
        tuple(dict.fromkeys(unreported))[: wire.CHECKING_NODES_MAX],
    )


def _add_sites(entry: wire.CheckingNode, host: HostSites) -> wire.CheckingNode:
    return replace(
        entry, bypassed=host.is_open, verified=host.is_verified, caveats=host.list_caveats()
    )

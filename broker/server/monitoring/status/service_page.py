"""Everything that the dashboard shows about one service, from its host's reports."""

import shlex
from collections.abc import Iterator
from typing import cast

from msgspec.structs import replace

from broker.common.deploy import add_command, sites
from broker.common.errors import NotFoundError
from broker.common.text import TEXT_LENGTH_MAX
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.holders.renewal_scheduling import service_renewals
from broker.server.holders.revocation_publishing import protection
from broker.server.holders.roster.replacement import describe_options
from broker.server.monitoring.health.deployments import list_deployments
from broker.server.monitoring.health.finding import parse_service_subject
from broker.server.monitoring.notifications.logic.delivery import OUTBOX_ENTRIES_MAX
from broker.server.monitoring.notifications.state import NotificationState
from broker.wire.certificates import service_page as wire
from broker.wire.certificates.deployments import (
    Deployment,
    DeploymentReport,
    HostReport,
    ListDeployments,
    SiteReport,
)
from broker.wire.hosts.approval import SERVICE_METHOD
from broker.wire.hosts.replacement import ReplacementStep
from broker.wire.ids import Service
from broker.wire.revocation import site_reports

ALERTS_MAX = 10


@handler(by=Service.CONSOLE, forward=True)
def get_service(
    notifications: NotificationState, batch: Batch, caller: Caller, request: wire.GetService
) -> wire.ServiceView:
    node = notifications.node
    roster = notifications.health.roster
    label = request.label
    listed = list_deployments(roster, batch, caller, ListDeployments(request.host)).deployments
    entry = next((e for e in listed if (e.kind, e.name) == ("service", label)), None)
    row = roster.ledger.find_newest_approval(label, SERVICE_METHOD, request.host)
    if entry is None or node.membership is None:
        raise _build_not_found_error(request, is_denied=row is not None and row.state == "denied")
    member = roster.ledger.member_by_host(request.host)
    member_id = member.member_id if member else node.membership.member_id
    report = node.deployments.find_report(member_id, label)
    host = node.deployments.get_host(member_id)
    obstacle = "only a key holder can ask for that"
    if member is not None:
        obstacle = service_renewals.find_obstacle(node, member, caller.now)
    has_target = bool(notifications.settings.notify.configured_target_names)
    setup = report.setup if report else None
    approval = None
    if row is not None and row.state == "pending" and row.expires_at > caller.now:
        approval = wire.PendingApproval(row.approval_id, row.sans)
    if approval and report and report.approval_hint and entry.state == "waiting":
        entry = replace(entry, detail=report.fault, problem="")  # the page leads to the approval
    return wire.ServiceView(
        entry,
        _build_add_line(entry, report),
        _list_sites(entry, report, host),
        tuple(_iter_alerts(notifications, member_id, label))[:ALERTS_MAX] if has_target else None,
        service_renewals.get_progress(roster.renewal, member_id, label, caller.now),
        obstacle,
        setup.networks if setup and setup.backend and not setup.kept else None,
        approval,
    )


def _build_not_found_error(request: wire.GetService, *, is_denied: bool) -> NotFoundError:
    if is_denied:
        return NotFoundError(
            f"the request for the service {request.label} on {request.host} was denied",
            hint=f"to ask again, add the service on {request.host} once more",
        )
    return NotFoundError(
        f"{request.host} reports no service {request.label}",
        hint="choose one on the Services page",
    )


def _build_add_line(entry: Deployment, report: DeploymentReport | None) -> ReplacementStep:
    if report is None or report.setup is None:
        show = shlex.join(("certmesh", "cert", "show", entry.name))
        return ReplacementStep("host", show, "Its host does not report the line; this prints it.")
    options = replace(
        describe_options(report, report.setup), use="client" if report.is_client else None
    )
    words = add_command.list_words(options, entry.names)
    note = "Its reload command is missing, because it may contain a secret."
    return ReplacementStep(
        "host", shlex.join(("certmesh", *words)), note if report.setup.has_command else ""
    )


def _list_sites(
    entry: Deployment, report: DeploymentReport | None, host: HostReport
) -> tuple[wire.SiteProtection, ...] | None:
    if report is None or report.sites is None:
        return None
    found = (*_iter_checked_sites(entry, host), *filter(None, map(_judge_site, report.sites)))
    if entry.offline or host.is_stalled:  # good news expires
        silence = "is not tested, because its host does not report"
        return tuple(
            replace(one, state="unverified", detail=silence) if one.state == "verified" else one
            for one in found
        )
    return found


def _judge_site(site: SiteReport) -> wire.SiteProtection | None:
    """Return None for a site that is neither required nor known to refuse or admit anybody."""
    detail = sites.DESCRIPTIONS.get(cast("sites.Result", site.result), "")
    if site.result == "enforced":
        if site.is_overdue:
            return wire.SiteProtection(site.site, "unverified", "has not been tested recently")
        return wire.SiteProtection(site.site, "verified", detail)
    if site.result == "public" and not site.is_required:
        return wire.SiteProtection(site.site, "open", detail)
    if site.result in sites.FAILURES and (site.is_required or site.result == "admits_revoked"):
        return wire.SiteProtection(site.site, "faulty", detail)
    return wire.SiteProtection(site.site, "unverified", detail) if site.is_required else None


def _iter_checked_sites(entry: Deployment, host: HostReport) -> Iterator[wire.SiteProtection]:
    """Yield the service's sites that ask the revocation check."""
    results = host.site_tests.results if host.site_tests else {}
    for url in dict.fromkeys((*host.check_sites, *results)):
        if not protection.is_served_by(url, entry.names):
            continue
        label = url.removeprefix("tcp://")
        result = results.get(url)
        if host.inspection.is_open(entry.name):
            yield wire.SiteProtection(label, "faulty", wire.BYPASSED_DETAIL)
        elif result == site_reports.ADMITTING:
            yield wire.SiteProtection(label, "faulty", sites.DESCRIPTIONS["admits_revoked"])
        elif result is None and host.has_open_site:
            detail = f"or another site of {entry.host} admits revoked clients"
            yield wire.SiteProtection(label, "faulty", detail)
        elif result == site_reports.PASSED or (result is None and host.has_verified_sites):
            yield wire.SiteProtection(label, "verified", sites.DESCRIPTIONS["enforced"])
        else:
            yield wire.SiteProtection(label, "unverified", "has not passed a recent test")


def _iter_alerts(
    notifications: NotificationState, member_id: str, label: str
) -> Iterator[wire.ServiceAlert]:
    """People and a webhook may have got the same alert in two forms, which is yielded once."""
    seen = set()
    for row in notifications.ledger.list_outbox_entries(OUTBOX_ENTRIES_MAX):
        notice = row.notice
        about_id, labels = parse_service_subject(notice.key.partition(":")[2])
        key = (notice.event, notice.at)
        if about_id == member_id and label in labels.split(",") and key not in seen:
            seen.add(key)
            is_fault = notice.severity != "info"
            has_detail = is_fault and notice.detail
            text = f"{notice.summary}: {notice.detail}" if has_detail else notice.summary
            yield wire.ServiceAlert(notice.at, text[:TEXT_LENGTH_MAX], is_fault)

"""The problems of services and SSH servers.

Services use the events of host certificates, so that existing subscriptions cover them. An alert
that is open stays open until the service is seen to work. `service_grace` delays new ones.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from broker.common.display.health import describe_deployment
from broker.common.units import UnixSeconds
from broker.server.authority.changes.ssh_rollover import get_member_ssh_status_report
from broker.server.engine.core.caller import Moment
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers.deployments import find_objections
from broker.server.engine.peers.released_services import REVOKED_DELAY_S
from broker.server.monitoring.health import hosts, service_grace
from broker.server.monitoring.health.deployments import get_ssh_problem, list_services
from broker.server.monitoring.health.finding import (
    BACKEND_STEP,
    SERVICE_PREFIX,
    SOURCE_STEP,
    Finding,
    Notice,
    Outcome,
    attach,
    format_service_subject,
    judge_deployed_state,
    parse_service_subject,
)
from broker.server.monitoring.health.state import HealthState
from broker.wire.certificates.deployments import (
    DEPLOYMENTS_MAX,
    Deployment,
    DeploymentReport,
    judge_report,
)
from broker.wire.monitoring.notifications import NoticeEvent
from broker.wire.monitoring.problems import ProblemCode as Code
from broker.wire.people.ssh_trust import UNCHECKED

SSH_DELAY_MS = 60_000
"""A host also reports a problem while `certmesh ssh enable` or `disable` is running on it."""
_CODES = {
    "expired": Code.SERVICE_EXPIRED,
    "revoked": Code.SERVICE_REVOKED,
    "stale": Code.SERVICE_STALE,
    "waiting": Code.SERVICE_WAITING,
}


def iter_problems(
    node: NodeState, entries: Iterable[Deployment], now: UnixSeconds
) -> Iterator[Finding]:
    """Yield one problem per failing service or SSH setup. Unknown ones are listed by host."""
    for entry in entries:
        if not entry.problem or entry.state == "unknown" or entry.kind == "host":
            continue
        host = entry.host
        member = node.membership if host == node.host else node.ledger.member_by_host(host)
        member_id = member.member_id if member else ""
        if entry.kind == "service":
            code = _choose_code(entry)
            notices = _alert(node, member_id, entry, now)
        else:
            code = Code.SSH_HOST_SETUP
            notices = (Notice("ssh.failing", member_id, host, entry.detail, delay_ms=SSH_DELAY_MS),)
        awaits = host if _needs_renewal(node, member_id, entry, now) else ""
        finding = attach(describe_deployment(code, entry), notices, awaits=awaits)
        yield replace(finding, needs_ca=_needs_ca(entry))


def _needs_ca(entry: Deployment) -> bool:
    """A service that has failed to get its first certificate was refused, and does not wait."""
    if entry.step != "issue" or entry.source:
        return False
    return entry.state == "waiting" or (entry.state == "failed" and bool(entry.serial))


def _choose_code(entry: Deployment) -> Code:
    if entry.source and (entry.state, entry.step) == ("failed", "issue"):
        return Code.SERVICE_SOURCE
    return _CODES.get(entry.state, Code.SERVICE_FAILED)


def _needs_renewal(node: NodeState, member_id: str, entry: Deployment, now: UnixSeconds) -> bool:
    if (member_id, entry.name) in find_objections(node, now).ungranted:
        return False
    return entry.state == "expired" or (entry.state, entry.step) == ("failed", "issue")


def _alert(
    node: NodeState, member_id: str, entry: Deployment, now: UnixSeconds
) -> tuple[Notice, ...]:
    row = node.deployments.get(member_id)
    report = node.deployments.find_report(member_id, entry.name)
    if row is None or report is None:
        return ()
    events: list[NoticeEvent] = ["member.expired"] if entry.state == "expired" else []
    state = judge_report(report) if entry.state in {"expired", "revoked"} else entry.state
    if state == "failed":
        events.append("renewal.failed" if entry.step == "issue" else "hook.failed")
    delay_s = service_grace.get_period_s(node, member_id)
    is_down = entry.name in row.down_since and now - row.down_since[entry.name] >= delay_s
    if state == "stale" or is_down or _stays_revoked(node, entry, now):
        events.append("served.mismatch")
    has_failed = entry.step and entry.state != "revoked" and not report.fails_crl_test
    detail = f"the {entry.step} step failed: {entry.detail}" if has_failed else entry.detail
    if is_down and entry.state == "waiting":
        detail = _describe_outage(report, detail)
    about = format_service_subject(member_id, entry.name)
    if report.has_source_fault:
        return tuple(Notice(e, about, entry.host, entry.detail, SOURCE_STEP) for e in events)
    step = _choose_step(entry, report)
    return tuple(Notice(event, about, entry.host, detail, step) for event in events)


def _choose_step(entry: Deployment, report: DeploymentReport) -> int:
    return BACKEND_STEP if report.is_backend_down and entry.state == "waiting" else 0


def _describe_outage(report: DeploymentReport, failure: str) -> str:
    if report.successor or report.is_backend_down:
        return report.detail
    return f"it is stopped or does not answer: {failure}"


def _stays_revoked(node: NodeState, entry: Deployment, now: UnixSeconds) -> bool:
    if entry.state != "revoked":
        return False
    row = node.ledger.find_certificate(entry.serial)
    return row is None or not 0 <= now - (row.revoked_at or 0) < REVOKED_DELAY_S


def find_siblings(node: NodeState, about: str) -> frozenset[str]:
    """Return an alert's subject with those that fail together with it: the sites of one server."""
    member_id, label = parse_service_subject(about)
    row = node.deployments.get(member_id) if about.startswith(SERVICE_PREFIX) else None
    servers = {
        report.label: (report.setup and (report.setup.units or report.setup.container))
        or report.probes
        for report in (row.reports if row else ())
    }
    labels = (name for name, server in servers.items() if server and server == servers.get(label))
    return frozenset((about, *(format_service_subject(member_id, name) for name in labels)))


def is_removed(node: NodeState, about: str) -> bool:
    """Return whether an alert's service is missing from a report that had room for it."""
    member_id, label = parse_service_subject(about)
    row = node.deployments.get(member_id) if about.startswith(SERVICE_PREFIX) else None
    if row is None or len(row.reports) >= DEPLOYMENTS_MAX:
        return False
    return all(report.label != label for report in row.reports)


def judge_recovery(health: HealthState, event: NoticeEvent, about: str, at: Moment) -> Outcome:
    """Decide whether a service is known to work again, or to have been removed."""
    node = health.node
    now = at.now
    member_id, label = parse_service_subject(about)
    is_current = (
        member_id in node.deployments.ids() and not node.deployments.get_host(member_id).is_stalled
    )
    if node.role == "primary":
        member = node.ledger.member(member_id)
        if member is None or member.state != "active":
            return "obsolete"
        is_current = is_current and hosts.is_reporting(node, member, now)
    if not is_current:
        return "open"
    entry = next((e for e in list_services(node, member_id, "", now) if e.name == label), None)
    if entry is None:
        return "fixed" if is_removed(node, about) else "obsolete"
    notices = _alert(node, member_id, entry, now)
    if events := {n.event for n in notices if not service_grace.is_held(health, n, at)}:
        return "open" if event in events else "obsolete"
    report = node.deployments.find_report(member_id, label)
    if entry.state == "installed" and report is not None and report.is_unverified:
        return "fixed"  # its probe has passed as far as it ever can
    return judge_deployed_state(event, entry.state, is_probed=bool(entry.probes))


def judge_ssh_recovery(node: NodeState, member_id: str, now: UnixSeconds) -> Outcome:
    """Decide whether SSH works again. A host that has only restarted has not checked it yet."""
    report = get_member_ssh_status_report(node, member_id)
    member = node.ledger.member(member_id)
    if member is None or member.state != "active":
        return "obsolete"
    if not hosts.is_reporting(node, member, now):
        return "open"
    if report is None:
        return "obsolete"
    is_failing = report == UNCHECKED or get_ssh_problem(report, find_objections(node, now).revoked)
    return "open" if is_failing else "fixed"

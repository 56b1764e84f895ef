"""When a problem of a service's or a host's certificate may send a new alert.

The alert is held for as long as a recent event explains the problem, so that it may end by itself.
The problem is listed meanwhile, and an alert that is already open stays open.
"""

from collections.abc import Iterable, Iterator

from broker.common import path_checks
from broker.common.units import UnixSeconds
from broker.server.engine.core.caller import Moment
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import presence
from broker.server.engine.peers.deployments import find_objections
from broker.server.holders.renewal_scheduling import due_renewals, local_retry
from broker.server.monitoring.health.finding import SERVICE_PREFIX, Notice, parse_service_subject
from broker.server.monitoring.health.hosts import HOSTS_MAX
from broker.server.monitoring.health.state import HealthState
from broker.server.rules.policy import expired_grace
from broker.wire.certificates.deployments import DeploymentReport, judge_report

RETRY_S = 50
"""A primary refuses renewals while it starts or takes over, so the first retry gets its chance."""
_RENEWAL_EVENTS = frozenset({"renewal.failed", "member.expired", "guest.expiring"})
_HOST_RENEWAL_EVENTS = frozenset({"renewal.failed", "member.expired", "member.expiring"})


def is_held(health: HealthState, notice: Notice, at: Moment) -> bool:
    return any(age_s < grace_s for age_s, grace_s in _iter_explanations(health, notice, at))


def _iter_explanations(
    health: HealthState, notice: Notice, at: Moment
) -> Iterator[tuple[int, int]]:
    """Yield the age and the grace period, in seconds, of each event that explains an alert."""
    node = health.node
    if notice.event in _HOST_RENEWAL_EVENTS and not notice.about.startswith(SERVICE_PREFIX):
        for age_s in _iter_returns(health, notice.about, at):
            yield age_s, health.settings.health.grace.s
    member_id, label = _find_service(health, notice)
    if (row := node.deployments.get(member_id)) is None:
        return
    report = node.deployments.find_report(member_id, label)
    if report is not None and notice.event != "guest.expiring":
        yield abs(at.now - report.changed_at), get_period_s(node, member_id)
        # The first certificate may come long after `cert add`, which older hosts do not date.
        if label in row.new_since and _fails_only_its_probe(node, report, at.now):
            yield at.now - row.new_since[label], get_period_s(node, member_id)
    has_lost_grant = (member_id, label) in find_objections(node, at.now).ungranted
    if has_lost_grant or not _awaits_renewal(notice, report, at.now):
        return  # the next renewal will not end it
    if member_id in health.apart_ms and not _is_offline(node, member_id, at.now):
        yield (at.now_ms - health.apart_ms[member_id]) // 1000, health.settings.health.grace.s
    if notice.event == "renewal.failed" and notice.about in health.failing_ms:
        yield (at.now_ms - health.failing_ms[notice.about]) // 1000, RETRY_S


def _iter_returns(health: HealthState, member_id: str, at: Moment) -> Iterator[int]:
    """Yield how long ago this node started, and the host returned, with its renewal already due."""
    node = health.node
    due_at = _get_due_time_if_renewable(health, member_id, at.now)
    started_at = at.now - (at.now_ms - health.core.started_ms) // 1000
    for back_at in (started_at, node.presence.get_return_time(member_id)):
        if due_at is not None and back_at is not None and due_at <= back_at:
            yield abs(at.now - back_at)


def _get_due_time_if_renewable(health: HealthState, member_id: str, now: UnixSeconds) -> int | None:
    """Return when a host's renewal fell due, or None if waiting for it is pointless."""
    node = health.node
    if not node.is_active_primary:  # it alerts only about itself
        own = node.own_certificate
        # The broker of a timer member starts afresh for each run.
        if own.state in local_retry.UNDEPLOYED_STATES or path_checks.exists(health.paths.timer):
            return None
        return due_renewals.get_own_planned_time(health.renewal, now)
    row = health.ledger.member(member_id)
    mesh = node.get_mesh_row()
    record = health.ledger.certificate(row.current_serial) if row else None
    if mesh is None or record is None or record[0].served in local_retry.UNDEPLOYED_STATES:
        return None
    member, certificate = record
    needs_grace = certificate.not_after <= now and member.host != node.host
    if needs_grace and not expired_grace.covers(mesh.policy, now - certificate.not_after):
        return None
    return certificate.renew_at


def get_period_s(node: NodeState, member_id: str) -> int:
    """Return `health.grace`, plus the time until a timer member can report again."""
    beat = node.presence.get(member_id)
    return node.settings.health.grace.s + (beat.timer_s if beat else 0)


def track(health: HealthState, notices: Iterable[Notice], at: Moment) -> None:
    """Record the events that no report dates: a first failed renewal, and a loss of contact."""
    node = health.node
    failing = (notice.about for notice in notices if notice.event == "renewal.failed")
    health.failing_ms = {about: health.failing_ms.get(about, at.now_ms) for about in failing}
    since_ms = at.now_ms - health.settings.health.grace.ms
    health.apart_ms = {one: ms for one, ms in health.apart_ms.items() if ms > since_ms}
    if node.role not in {"primary", "standby"}:
        return
    has_just_started = health.found_at is None
    for member_id in node.deployments.list_watched_members(at.now)[:HOSTS_MAX]:
        if has_just_started or _is_offline(node, member_id, at.now):
            health.apart_ms[member_id] = at.now_ms


def _is_offline(node: NodeState, member_id: str, now: UnixSeconds) -> bool:
    return presence.is_offline(node, node.ledger.member(member_id), now)


def _awaits_renewal(notice: Notice, report: DeploymentReport | None, now: UnixSeconds) -> bool:
    if notice.event == "served.mismatch":
        return report is not None and _is_expired(report, now)
    return notice.event in _RENEWAL_EVENTS


def _is_expired(report: DeploymentReport, now: UnixSeconds) -> bool:
    return report.not_after is not None and report.not_after <= now


def _fails_only_its_probe(node: NodeState, report: DeploymentReport, now: UnixSeconds) -> bool:
    if _is_expired(report, now) or report.serial in find_objections(node, now).revoked:
        return False
    return report.step == "probe" and judge_report(report) in {"stale", "failed"}


def _find_service(health: HealthState, notice: Notice) -> tuple[str, str]:
    """Return the member ID and the label, which are empty unless the alert is about a service."""
    if notice.about.startswith(SERVICE_PREFIX):
        return parse_service_subject(notice.about)
    guest = health.ledger.get_guest(notice.about) if notice.event == "guest.expiring" else None
    return (guest.host_id, guest.service) if guest else ("", "")

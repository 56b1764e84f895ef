"""The problems of host certificates. The primary judges all hosts, and every node its own."""

from collections.abc import Iterator
from itertools import islice

from broker.authority import expiry_dates
from broker.display import thresholds
from broker.display.formatting import format_rfc3339
from broker.health import deployments
from broker.health.finding import (
    Finding,
    Notice,
    Outcome,
    attach,
    judge_deployed_state,
    list_notices,
)
from broker.health.state import HealthState
from broker.ledger.rows import CertificateRow, MemberRow
from broker.renewal import local_retry
from broker.roster.member_views import MemberSummaryBuilder, build_local_node_summary
from broker.units import BACKDATE_S, DAY_S, UnixSeconds
from broker.wire.node import MemberListEntry
from broker.wire.notifications import NoticeEvent
from broker.wire.problems import Problem
from broker.wire.problems import ProblemCode as Code

HOSTS_MAX = 64
EXPIRY_STEPS_S = (30 * DAY_S, 14 * DAY_S, 7 * DAY_S, DAY_S)
SHORT_VALIDITY_S = 7 * DAY_S
GRACE_HINT_THRESHOLD = 2
"""With this many expired hosts, suggest a grace period instead of re-enrolling each one."""
_DEPLOYMENT_EVENTS: dict[str, NoticeEvent] = {"failed": "hook.failed", "stale": "served.mismatch"}


def iter_suspects(health: HealthState, now: UnixSeconds) -> Iterator[MemberListEntry]:
    """Yield, once each, the hosts whose certificate or CRL may need attention, worst first."""
    builder, seen = MemberSummaryBuilder(health.roster, now), set[str]()
    for row, certificate in _iter_suspect_rows(health, now):
        if row.member_id not in seen:
            seen.add(row.member_id)
            yield builder.build_member_list_entry(row, certificate)


def _iter_suspect_rows(
    health: HealthState, now: UnixSeconds
) -> Iterator[tuple[MemberRow, CertificateRow | None]]:
    yield from health.ledger.list_members_expiring_before(now + 1, HOSTS_MAX)
    yield from health.ledger.list_members_with_renewal_problems(HOSTS_MAX)
    yield from health.ledger.members_due_for_renewal(now, HOSTS_MAX)
    soon = UnixSeconds(now + expiry_dates.CRL_WARNING_S)
    for member_id in islice(health.node.presence.iter_members_with_expiring_crl(soon), HOSTS_MAX):
        if rows := _find_rows(health, member_id):
            yield rows


def _find_rows(
    health: HealthState, member_id: str
) -> tuple[MemberRow, CertificateRow | None] | None:
    row = health.ledger.member(member_id)
    if row is None or row.state != "active":
        return None
    record = health.ledger.certificate(row.current_serial)
    return row, record[1] if record else None


def iter_of_host(
    health: HealthState, member: MemberListEntry, now: UnixSeconds
) -> Iterator[Finding]:
    """On the primary, yield the problems of an active host, based on its last report."""
    host, entry = member.host, deployments.describe_host(member, now)
    failed = _alert_failure(health, member, member.last_error)
    expiry = _alert_expiry(member, now)
    if entry.state == "expired":
        yield Finding(Code.MEMBER_EXPIRED, entry.warning, host, remedy=entry.hint, notices=expiry)
        return
    if entry.problem:
        notices = (_alert_deployment(health, member), *failed, *expiry)
        code = Code.MEMBER_NOT_DEPLOYED
        yield Finding(code, entry.warning, host, remedy=entry.hint, notices=notices)
    if member.last_error and not (entry.problem and member.last_error == member.served_detail):
        text = f"renewing {host} failed: {member.last_error}"
        yield Finding(Code.MEMBER_RENEWAL_FAILING, text, host, notices=failed)
    elif crl := _describe_crl(health, member, now):
        failed = _alert_failure(health, member, f"its {crl}")
        yield Finding(Code.MEMBER_RENEWAL_FAILING, f"{host}'s {crl}", host, notices=failed)
    is_overdue = thresholds.is_renewal_overdue(member.renew_at, member.not_after, now)
    if is_overdue or (expiry and not entry.problem):
        yield _describe_overdue(host, expiry)


def _describe_overdue(host: str, notices: tuple[Notice, ...]) -> Finding:
    text = f"{host} is overdue for renewal"
    return Finding(Code.MEMBER_RENEWAL_OVERDUE, text, host, notices=notices)


def _describe_crl(health: HealthState, member: MemberListEntry, now: UnixSeconds) -> str:
    beat = health.node.presence.get(member.member_id) if member.host != health.node.host else None
    return expiry_dates.format_crl_expiry_warning(beat.crl_until if beat else None, now)


def iter_own(health: HealthState, now: UnixSeconds) -> Iterator[Problem]:
    """Yield the problems of this node. The primary alerts about its own as about any host's."""
    own, failure = build_local_node_summary(health.roster, now), health.renewal.own_failure
    if own is None:
        return
    expiry, failed = _alert_expiry(own, now), _alert_failure(health, own, failure)
    notices: dict[str, tuple[Notice, ...]] = {
        Code.CERTIFICATE_EXPIRED: expiry,
        Code.CERTIFICATE_NOT_DEPLOYED: (_alert_deployment(health, own), *failed, *expiry),
        Code.CERTIFICATE_RENEWAL_FAILING: failed,
    }
    found = list(iter_own_files(health, now))
    if expiry and not found and health.node.role != "primary":
        yield _describe_overdue(own.host, expiry)
    if failure and failure != health.node.own_certificate.detail:
        text = f"renewal of this host's certificate is failing: {failure}"
        found.append(Problem(Code.CERTIFICATE_RENEWAL_FAILING, text))
    for problem in found:
        yield attach(
            problem, notices.get(problem.code, ()) if not health.node.is_active_primary else ()
        )
    crl_until = expiry_dates.get_for_local_ca_and_crl(health.authority).crl
    if crl := expiry_dates.format_crl_expiry_warning(crl_until, now):
        failed = _alert_failure(health, own, failure or f"its {crl}")
        yield Finding(Code.CRL_EXPIRING, f"this host's {crl}: certmesh doctor", notices=failed)


def iter_own_files(health: HealthState, now: UnixSeconds) -> Iterator[Problem]:
    """Yield what is wrong with this node's certificate files. This needs no ledger."""
    if health.node.membership is None or not health.node.own_certificate.known:
        return
    own, recovery_hint = (
        health.node.own_certificate,
        local_retry.describe_certificate_recovery(health.renewal, now),
    )
    if own.damage and not own.present:
        yield Problem(
            Code.CERTIFICATE_UNUSABLE,
            f"this host has no certificate that is intact ({own.damage}), so peers reject it: "
            f"{recovery_hint}",
        )
    elif not own.present:
        yield Problem(
            Code.CERTIFICATE_MISSING,
            "this host has no certificate yet; to see what the renewal is waiting for: certmesh ps",
        )
    elif own.is_expired(now):
        yield Problem(
            Code.CERTIFICATE_EXPIRED,
            f"this host's certificate has expired, so peers reject it: {recovery_hint}",
        )
    elif local_retry.is_own_certificate_not_yet_valid(health.renewal, now):
        clock = f"the local time is {format_rfc3339(now)}"
        yield Problem(
            Code.CERTIFICATE_NOT_YET_VALID,
            f"this host's certificate is not yet valid, so peers reject it: {clock}; if that is "
            f"correct, {recovery_hint}",
        )
    elif own.state in {"stale", "failed"}:
        yield Problem(
            Code.CERTIFICATE_NOT_DEPLOYED,
            f"this host serves an old certificate ({own.detail}): certmesh hook log",
        )
    elif own.damage:
        yield Problem(
            Code.CERTIFICATE_DAMAGED,
            f"this host's newest certificate is damaged ({own.damage}) and is being replaced",
        )


def iter_grace_advice(health: HealthState, now: UnixSeconds) -> Iterator[Problem]:
    """If several hosts' certificates have expired, suggest a grace period for renewing them.

    The grace period applies retroactively.
    """
    mesh, expired = (
        health.node.get_mesh_row(),
        health.ledger.list_members_expiring_before(now, HOSTS_MAX),
    )
    others = (row for row, _ in expired if row.host != health.node.host)
    expiry_times = [row.serving_until for row in others if row.serving_until is not None]
    if mesh is None or len(expiry_times) < GRACE_HINT_THRESHOLD:
        return
    longest_s = now - min(expiry_times)
    if mesh.policy.expired_grace_s <= longest_s:
        days = longest_s // DAY_S + 1
        yield Problem(
            Code.MEMBER_GRACE_NEEDED,
            f"{len(expiry_times)} hosts have expired and cannot renew; "
            "to let them renew automatically: "
            f"certmesh ca policy set expired_grace={days}d",
        )


def compute_expiry_steps_s(renew_at: UnixSeconds, not_after: UnixSeconds) -> tuple[int, ...]:
    """Return how long before expiry an alert escalates. All steps come after the due date.

    A 30-day certificate is due with 10 days left, so it uses 7 days and 1 day. If a week or less
    is left, the steps are a half and a quarter of that time.
    """
    left_s = not_after - renew_at
    if left_s > SHORT_VALIDITY_S:
        return tuple(step for step in EXPIRY_STEPS_S if step < left_s)
    return tuple(step for step in (left_s // 2, left_s // 4) if step > 0)


def _alert_expiry(member: MemberListEntry, now: UnixSeconds) -> tuple[Notice, ...]:
    """Follow the certificate that the host serves, which may not be its newest."""
    if member.renew_at is None or member.not_after is None:
        return ()
    end = min(member.serving_until or member.not_after, member.not_after)
    notice = Notice("member.expired", member.member_id, member.host, member.last_error, 0, str(end))
    if end <= now:
        return (notice,)
    due = UnixSeconds(max(member.renew_at, (member.not_before or 0) + BACKDATE_S))
    steps_s = compute_expiry_steps_s(due, member.not_after)
    passed = sum(end - now <= step_s for step_s in steps_s)
    return (notice._replace(event="member.expiring", step=passed),) if passed else ()


def _alert_deployment(health: HealthState, member: MemberListEntry) -> Notice:
    if event := _DEPLOYMENT_EVENTS.get(member.served):
        return Notice(event, member.member_id, member.host, member.served_detail)
    # The host reports no fault, and may have just woken up.
    delay_ms = health.settings.health.grace.ms
    return Notice("served.mismatch", member.member_id, member.host, "", delay_ms=delay_ms)


def _alert_failure(health: HealthState, member: MemberListEntry, error: str) -> tuple[Notice, ...]:
    """Report a failed renewal, unless the alert about a hook or a probe names its cause."""
    if not error or _DEPLOYMENT_EVENTS.get(member.served) in health.settings.notify.on:
        return ()
    return (Notice("renewal.failed", member.member_id, member.host, error),)


def judge_recovery(
    health: HealthState, event: NoticeEvent, member_id: str, now: UnixSeconds
) -> Outcome:
    """Decide whether a host has recovered. A restart forgets an error, but renews nothing."""
    if not health.node.is_active_primary:
        member = build_local_node_summary(health.roster, now)
        notices = list_notices(iter_own(health, now))
    elif rows := _find_rows(health, member_id):
        member = MemberSummaryBuilder(health.roster, now).build_member_list_entry(*rows)
        notices = list_notices(iter_of_host(health, member, now))
    else:
        return "obsolete"
    events = {notice.event for notice in notices if not notice.delay_ms}
    if member is None or member.renew_at is None or events & {event, "member.expired"}:
        return "open"
    is_behind = member.served_serial not in {"", member.serial}
    if event == "renewal.failed" and (is_behind or member.renew_at <= now):
        return "open"
    if events:
        return "obsolete"
    if is_behind:
        return "open"
    if event not in _DEPLOYMENT_EVENTS.values():
        return "fixed"
    is_probed = health.node.deployments.get_host(member_id).has_probes
    return judge_deployed_state(event, member.served, is_probed=is_probed)

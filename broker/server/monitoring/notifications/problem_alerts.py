"""Alert once about each problem that lasts, and once more when it is over.

`health.rules` says which codes alert here, and after how long. The primary alerts for the
mesh and for all key holders, and its standbys copy what it has sent. A node sends for itself only
what no primary would.
"""

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from broker.common.display import health
from broker.common.sentences import on_host
from broker.common.settings.sections import Settings
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Moment
from broker.server.engine.node.state import NodeState
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.local.notifications import AlertRow
from broker.server.monitoring.health import hosts
from broker.server.monitoring.health.rules import ROUTINE_S, AlertAfter, get_rule
from broker.server.monitoring.health.verdict import HealthVerdict
from broker.server.monitoring.notifications import outbox
from broker.server.monitoring.notifications.logic import alerts
from broker.server.monitoring.notifications.state import NotificationState
from broker.wire.command_spans import pack
from broker.wire.monitoring.notifications import NoticeEvent
from broker.wire.monitoring.problems import HealthProblem, ProblemCode

RAISED: NoticeEvent = "problem.raised"
RESOLVED: NoticeEvent = "problem.resolved"
TAKEOVER_GRACES = 4


def update(
    notifications: NotificationState, batch: Batch, verdict: HealthVerdict, at: Moment
) -> None:
    """Make the stored alerts match the verdict. A problem must also stay away for a while."""
    node = notifications.node
    cursor = notifications.cursor
    problems = (*verdict.problems, *verdict.effects)
    grace_ms = notifications.settings.health.grace.ms
    if not outbox.is_event_enabled(notifications, RAISED):
        return
    if at.now_ms - cursor.awake_ms < notifications.settings.failover.grace.ms:
        return  # after a start or a suspend, the other nodes have yet to report
    current = {about: p for p in reversed(problems) if (about := _get_subject(node, p))}
    stored = {
        row.about: row
        for row in notifications.ledger.list_alerts_by_subject_prefix(alerts.PROBLEM_PREFIX)
        if row.event == RAISED
    }
    gone = _find_gone(node, [stored[key] for key in stored.keys() - current.keys()], verdict, at)
    cursor.problems = {about: _name_origin(p, node.host) for about, p in current.items()}
    cursor.problem_seen_ms = {key: cursor.problem_seen_ms.get(key, at.now_ms) for key in current}
    cursor.problem_gone_ms = {key: cursor.problem_gone_ms.get(key, at.now_ms) for key in gone}
    due = [
        (about, problem)
        for about, problem in cursor.problems.items()
        if about not in stored
        and _is_sender(node, about)
        and (problem.code, problem.subject) not in verdict.delegated
        and _is_due(
            problem, at.now_ms - cursor.problem_seen_ms[about], problems, notifications.settings
        )
    ]
    for about, problem in due[: max(0, alerts.ALERTS_PER_EVENT_MAX - len(stored))]:
        _raise(batch, about, problem, node.host, at)
    for about in filter(partial(_is_sender, node), gone):
        if not stored[about].told or at.now_ms - cursor.problem_gone_ms[about] >= _get_resolve_ms(
            about, grace_ms
        ):
            _resolve(notifications, batch, stored[about], at)


def _find_gone(
    node: NodeState, unlisted: Sequence[AlertRow], verdict: HealthVerdict, at: Moment
) -> set[str]:
    """Return the subjects of the alerts whose problems are known to be over."""
    if not unlisted or not verdict.trusts_clock:
        return set()
    # The silence of a key holder does not show that its problems are over.
    silent = node.get_other_key_holder_endpoints().keys() - verdict.sources
    unknown = {_get_member_id(node, host) for host in silent} - {""}
    return {
        row.about
        for row in unlisted
        if alerts.parse_problem_subject(row.about)[0] not in unknown
        and not _awaits_report(node, row, at)
    }


def _name_origin(problem: HealthProblem, own_host: str) -> HealthProblem:
    """Name the host that "this host" refers to, because an alert is read elsewhere."""
    if problem.node or get_rule(problem.code).scope in {"mesh", "holders"}:
        return problem
    return replace(problem, **pack(summary=on_host(own_host, health.summarize(problem))))


def _awaits_report(node: NodeState, row: AlertRow, at: Moment) -> bool:
    """Return whether a host has yet to say that the problem is over."""
    code = alerts.parse_problem_subject(row.about)[1]
    if code not in {ProblemCode.MEMBER_OFFLINE, ProblemCode.MEMBER_UNHEALTHY}:
        return False
    member = node.ledger.member_by_host(row.host)
    if member is None:
        return False
    is_unhealthy = (
        code == ProblemCode.MEMBER_UNHEALTHY
        and node.deployments.get_host(member.member_id).problems
    )
    return bool(is_unhealthy) or not hosts.is_reporting(node, member, at.now)


def _get_resolve_ms(about: str, grace_ms: int) -> int:
    """A broker that has restarted needs over five minutes to find that backups still fail."""
    is_backup = alerts.parse_problem_subject(about)[1] == "backup"
    return max(grace_ms, ROUTINE_S * 1000) if is_backup else grace_ms


def _is_sender(node: NodeState, about: str) -> bool:
    return node.is_active_primary or about.startswith(alerts.OWN_PROBLEM_PREFIX)


def _get_subject(node: NodeState, problem: HealthProblem) -> str:
    """Return the subject of a problem's alert, or "" if its rule names none of this kind."""
    rule = get_rule(problem.code)
    if not isinstance(rule.alert, AlertAfter):
        return ""
    is_own = rule.scope == "local" or (rule.scope == "node" and node.role == "member")
    is_of_node = rule.scope in {"node", "local"}
    return alerts.format_problem_subject(
        _get_member_id(node, problem.node or node.host) if is_of_node else "",
        rule.alert.group or problem.code,
        problem.subject if rule.alert.per_subject else "",
        is_own=is_own,
    )


def _get_member_id(node: NodeState, host: str) -> str:
    member = node.membership if host == node.host else node.ledger.member_by_host(host)
    return member.member_id if member is not None else ""


def _is_due(
    problem: HealthProblem, lasted_ms: int, listed: Sequence[HealthProblem], settings: Settings
) -> bool:
    alert = get_rule(problem.code).alert
    assert isinstance(alert, AlertAfter)
    delay_ms = settings.health.grace.ms if alert.delay_s == ROUTINE_S else alert.delay_s * 1000
    if alert.group == "primary":  # a takeover has its own alert
        delay_ms = max(delay_ms, TAKEOVER_GRACES * settings.failover.grace.ms)
    return lasted_ms >= delay_ms and not any(
        cause.code in alert.unless and (cause.subject == problem.subject or not alert.same_subject)
        for cause in listed
    )


def _raise(batch: Batch, about: str, problem: HealthProblem, own_host: str, at: Moment) -> None:
    host = problem.node or own_host
    if get_rule(problem.code).scope in {"mesh", "holders"}:
        host = problem.subject or host
    step = alerts.URGENT_PROBLEM_STEP if problem.severity == "error" else 0
    detail = alerts.sanitize_line(str(health.explain(problem)), alerts.DETAIL_LENGTH_MAX)
    row = AlertRow(RAISED, about, host, problem.since or at.now, step, "", detail, told=False)
    batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=row))


def _resolve(notifications: NotificationState, batch: Batch, row: AlertRow, at: Moment) -> None:
    batch.run_unreplicated_ledger_write(partial(Ledger.delete_alert, alert=row))
    if row.told and outbox.is_event_enabled(notifications, RESOLVED):
        recovery = row._replace(event=RESOLVED, at=at.now, step=0, told=False)
        batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=recovery))

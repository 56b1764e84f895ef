"""The overview page: the services, the problems, recent events and upcoming expiry dates."""

from collections import Counter
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from broker.common.display.audit_text import describe_audit_entry
from broker.common.display.health import collect_health_problems
from broker.common.display.vocabulary import Tone
from broker.common.runtime.log_events import ERROR_EVENTS, WARNING_EVENTS
from broker.common.units import DAY_S, UnixSeconds
from broker.wire.base import Ack
from broker.wire.certificates.deployments import ListDeployments
from broker.wire.cluster.audit import AuditLogEntry, AuditView, ListAudit
from broker.wire.hosts.approval import (
    WITHIN_POLICY_NOTE,
    ApprovalListView,
    JoinApprovalRequest,
    ListApprovals,
)
from broker.wire.monitoring.checklist import ChecklistView, DismissChecklist, GetChecklist
from broker.wire.node import GetStatus, StatusView
from workers.console.dashboard_auth import SessionCaller, has_scope
from workers.console.site import upcoming
from workers.console.site.deployments import fetch_services
from workers.console.site.headline import build_status_headline
from workers.console.site.page_spec import Content, DashboardPageSpec, EmptyForm
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, HTTPResponse

MEMBERS_SHOWN = 500
EVENTS_SHOWN = 6
REQUESTS_SHOWN = 3
EVENTS_READ = 200
"""Audit entries read to fill the event feed.

More are read than shown, because repeated denials are collapsed.
"""
DENIAL_EVENTS = frozenset({"action.refused", "join.refused", "auth.failed", "ca.unlock_failed"})
"""Events that are collapsed into one line with a count, and shown for a day only."""
BAD_EVENTS = frozenset(
    {"member.revoked", "guest.revoked", "certificate.revoked", "approval.denied"}
)
ROUTINE_EVENTS = frozenset({"totp.step_used", "member.moved"})
"""Routine events that the feed omits."""


class EventFeedEntry(msgspec.Struct, frozen=True):
    """An entry in the event feed. `times` counts collapsed repetitions."""

    line: AuditLogEntry
    text: str
    tone: Tone
    times: int = 1


def build_overview_page_spec(tick_ms: int) -> DashboardPageSpec:
    """Return the dashboard's overview page. `tick_ms` is the `failover.tick` setting."""

    async def build_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
        status = await broker.ask(GetStatus(limit=MEMBERS_SHOWN), StatusView)
        rows = (await broker.ask(ListAudit(limit=EVENTS_READ), AuditView)).rows
        events = build_event_feed_entries(rows)
        has_roster = status.node.role in ("primary", "standby")
        problems = collect_health_problems(status)
        states = Counter(host.state for host in status.members if host.state != "revoked")
        return {
            "status": status,
            "headline": build_status_headline(status, tick_ms, rows),
            "services": await fetch_services(broker, status, ListDeployments()),
            "host_states": states if states.total() == status.member_count else {},
            "problems": problems,
            "waiting": await _list_waiting(request, broker) if status.approvals_pending else (),
            "nothing_odd": WITHIN_POLICY_NOTE,
            "checklist": (await broker.ask(GetChecklist(), ChecklistView)).steps,
            "concerns": [problem.text for problem in problems],
            "renewals": await upcoming.list_manual_renewals(broker) if has_roster else (),
            "soon": status.now + upcoming.SOON_S,
            "events": collapse_repeated_denials(events, status.now)[:EVENTS_SHOWN],
        }

    return DashboardPageSpec(
        path="/", title="Overview", template="mesh.html", compose=build_page_context, roster=False
    )


async def _list_waiting(request: HTTPRequest, broker: BrokerRequester) -> list[JoinApprovalRequest]:
    """Return the first requests that this session may decide. The approvals page has them all."""
    assert isinstance(request.caller, SessionCaller)
    if not has_scope(request.caller.session.scopes, "approve"):
        return []
    approvals = (await broker.ask(ListApprovals(), ApprovalListView)).approvals
    return [one for one in approvals if one.state == "pending"][:REQUESTS_SHOWN]


async def _dismiss_checklist(_request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    await broker.ask(DismissChecklist(), Ack)
    return make_redirect_response("/")


DISMISS_CHECKLIST = DashboardPageSpec(
    path="/",
    title="Overview",
    template="mesh.html",
    compose=_dismiss_checklist,
    scope="admin",
    form=EmptyForm,
)


def build_event_feed_entries(
    rows: Iterable[AuditLogEntry],
    *,
    include_routine: bool = False,
) -> list[EventFeedEntry]:
    """Convert audit entries to event feed entries, newest first.

    Routine events are omitted unless `include_routine` is set.
    """
    return [
        EventFeedEntry(line, describe_audit_entry(line), get_event_severity(line))
        for line in reversed(tuple(rows))
        if include_routine or line.event not in ROUTINE_EVENTS
    ]


def collapse_repeated_denials(
    entries: Iterable[EventFeedEntry], now: UnixSeconds
) -> list[EventFeedEntry]:
    """Drop denials older than a day, and collapse repeated ones into their latest occurrence."""
    collapsed: dict[object, EventFeedEntry] = {}
    for entry in entries:
        is_denial = entry.line.event in DENIAL_EVENTS
        if is_denial and entry.line.at < now - DAY_S:
            continue
        key = (entry.text, entry.line.actor) if is_denial else entry.line.sequence
        later = collapsed.get(key)
        collapsed[key] = entry if later is None else replace(later, times=later.times + 1)
    return list(collapsed.values())


def get_event_severity(line: AuditLogEntry) -> Tone:
    """Return the severity with which an audit entry is displayed."""
    if line.event in ERROR_EVENTS or line.event in BAD_EVENTS:
        return "bad"
    is_warning = (
        line.event in WARNING_EVENTS
        or line.event in DENIAL_EVENTS
        or line.event in ("approval.pending", "acme.refused", "merge.conflict")
        or (line.event == "certificate.served" and line.fields.get("state") in ("stale", "failed"))
        or (line.event == "failover.promoted" and line.fields.get("cause") == "silence")
    )
    return "warn" if is_warning else "good"

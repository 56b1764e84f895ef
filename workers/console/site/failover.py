"""The failover page: standbys, backups, past terms and split-brain conflicts to review."""

import hmac
import shlex

from msgspec.structs import replace

from broker.common.errors import ForbiddenError, MeshError
from broker.common.sentences import Command
from broker.wire.base import Ack, Body, RedactedRepr
from broker.wire.certificates.acme import ACMEEndpointsView, GetACMEEndpoints
from broker.wire.cluster import failover
from broker.wire.cluster.audit import AuditLogEntry, AuditView, ListAudit
from broker.wire.cluster.backup import LIST_TIMEOUT_MS, BackupListView, ListBackups
from broker.wire.hosts.roster import ListMembers, MembersView
from broker.wire.ids import Host, Text
from workers.console.dashboard_auth import SessionCaller
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, HTTPResponse

TERMS_SHOWN = 8
REVIEWS_SHOWN = 50
CANDIDATES_MAX = 500


async def _build_failover_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    view = await broker.ask(failover.ListStandbys(), failover.StandbyListView)
    reviews = await broker.ask(
        failover.ListMergeConflictReviews(limit=REVIEWS_SHOWN), failover.MergeConflictListView
    )
    lines = sorted(view.lines, key=lambda line: (line.role != "primary", line.rank))
    return {
        "standing": view,
        "lines": lines,
        "serves_acme": bool((await broker.ask(GetACMEEndpoints(), ACMEEndpointsView)).port),
        "reviews": reviews,
        "terms": await fetch_recent_term_start_entries(broker),
        **(
            {}
            if request.caller.lacks_admin_scope
            else await _fetch_standby_candidates_and_backups(broker, {line.host for line in lines})
        ),
    }


async def _fetch_standby_candidates_and_backups(
    broker: BrokerRequester, chosen: set[str]
) -> Content:
    """Return the template variables for standby candidates and backups, or the backup error.

    `chosen` are the hosts that have the CA key, or are about to fetch it.
    """
    page = await broker.ask(ListMembers(limit=CANDIDATES_MAX), MembersView)
    candidates = [m.host for m in page.members if m.host not in chosen and m.state != "revoked"]
    content = {"candidates": candidates, "has_more_candidates": bool(page.next_after)}
    try:
        backups = await broker.ask(ListBackups(), BackupListView, timeout_ms=LIST_TIMEOUT_MS)
    except MeshError as error:
        return {**content, "backups": None, "backups_error": error.detail}
    return {**content, "backups": backups}


FAILOVER_PAGE = DashboardPageSpec(
    path="/continuity",
    title="Failover",
    template="continuity.html",
    compose=_build_failover_page_context,
)


class AddStandbyForm(RedactedRepr, Body, frozen=True):
    """The form that nominates a member as a standby. JavaScript fills in `browser_key`."""

    host: Host
    browser_key: Text = ""


async def _add_standby(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    form = request.get_typed_body(AddStandbyForm)
    caller = request.caller
    assert isinstance(caller, SessionCaller), "every page requires a session"
    if not caller.by_certificate:
        _require_browser_key(form, caller)
    await broker.ask(failover.NominateStandby(form.host, caller.operator), Ack)
    return make_redirect_response(FAILOVER_PAGE.path)


def _require_browser_key(form: AddStandbyForm, caller: SessionCaller) -> None:
    """Check that the request comes from the browser that used the login link.

    A standby receives the CA key. A cookie is not proof enough for that, because browsers also send
    it to other programs on this host.
    """
    if not hmac.compare_digest(form.browser_key.encode(), caller.session.browser_key.encode()):
        raise ForbiddenError(
            "a standby can be added only from the browser that logged in, with JavaScript enabled",
            hint=Command(f"certmesh standby nominate {shlex.quote(form.host)}"),
        )


ADD_STANDBY = replace(
    FAILOVER_PAGE,
    compose=_add_standby,
    scope="admin",
    form=AddStandbyForm,
    retry=FAILOVER_PAGE,
)


async def fetch_recent_term_start_entries(
    broker: BrokerRequester, limit: int = TERMS_SHOWN
) -> list[AuditLogEntry]:
    """Return the first journal entry of each recent term, newest first.

    That entry records the term's primary and the reason for its promotion. Terms never decrease
    along the journal, so a binary search finds it in about twenty requests per million entries.
    """
    entries: list[AuditLogEntry] = []
    row = await _fetch_journal_entry(broker, -1)
    while row is not None and len(entries) < limit:
        entries.append(await _find_first_entry_of_term(broker, row))
        before = (
            await _fetch_journal_entry(broker, entries[-1].sequence - 1)
            if entries[-1].sequence > 1
            else None
        )
        row = before if before is not None and before.term < row.term else None
    return entries


async def _find_first_entry_of_term(broker: BrokerRequester, entry: AuditLogEntry) -> AuditLogEntry:
    lowest = 1
    highest = entry.sequence
    first = entry
    while lowest < highest:
        middle = (lowest + highest) // 2
        row = await _fetch_journal_entry(broker, middle)
        if row is not None and row.term < entry.term:
            lowest = middle + 1
        else:
            first = row or first
            highest = middle
    return first


async def _fetch_journal_entry(broker: BrokerRequester, sequence: int) -> AuditLogEntry | None:
    """Return the entry with this sequence number, or the latest entry for -1."""
    after = sequence - 1 if sequence > 0 else -1
    rows = (await broker.ask(ListAudit(after=after, limit=1), AuditView)).rows
    return rows[0] if rows else None

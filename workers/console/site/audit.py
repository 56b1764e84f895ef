"""The audit page: search, verify and export the audit log."""

from collections.abc import AsyncIterator

import msgspec

from broker.common.clock import wall_clock_s
from broker.common.display.audit_export import encode_export_line
from broker.common.units import UnixSeconds
from broker.wire.cluster import audit
from broker.wire.cluster.audit import VERIFY_TIMEOUT_MS
from broker.wire.node import GetStatus, StatusView
from workers.console.site.mesh import MEMBERS_SHOWN, build_event_feed_entries
from workers.console.site.page_spec import Content, DashboardPageSpec, NonJSONReplyPlaceholder
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    IntQueryParameter,
    Route,
    StrQueryParameter,
)

ROWS_SHOWN = 60
PAGE_SIZE = 500
SEARCHED_MAX = 5000
"""Entries searched per request. Older ones are reached through the next-page link."""
EXPORT_TYPE = "application/x-ndjson"


class HashChainVerificationResult(msgspec.Struct, frozen=True):
    """The result and time of a hash chain verification."""

    verdict: audit.AuditVerificationResult
    at: UnixSeconds


class AuditFilter(msgspec.Struct, frozen=True):
    """Substring filters on an entry's event name, actor and field values."""

    event: str
    by: str
    about: str

    def matches(self, line: audit.AuditLogEntry) -> bool:
        """Return whether the entry passes all filters."""
        return (
            self.event in line.event
            and self.by in line.actor.lower()
            and (not self.about or self.about in " ".join(map(str, line.fields.values())).lower())
        )


NO_FILTER = AuditFilter("", "", "")


class AuditPageHandler:
    """Handlers for the audit page, chain verification and export."""

    def __init__(self) -> None:
        self._checked: HashChainVerificationResult | None = None

    def build_page_spec(self) -> DashboardPageSpec:
        return DashboardPageSpec(
            path="/audit",
            title="Audit log",
            template="audit.html",
            compose=self._build_audit_page_context,
            scope="audit",
            query=(
                IntQueryParameter(name="before", summary="Show entries before this one."),
                StrQueryParameter(name="event", summary="Substring of the event name."),
                StrQueryParameter(name="by", summary="Substring of the actor's name."),
                StrQueryParameter(name="about", summary="Substring of any field value."),
            ),
        )

    def routes(self) -> tuple[Route, ...]:
        """Return the routes for the page's verify and export buttons."""
        return (
            Route(
                method="POST",
                path="/audit/verify",
                summary="Verify the hash chain.",
                reply=NonJSONReplyPlaceholder,
                serve=self._verify_hash_chain,
                scope="audit",
            ),
            Route(
                method="GET",
                path="/audit/export",
                summary="Export all entries for `certmesh audit verify --file`.",
                reply=NonJSONReplyPlaceholder,
                serve=_export_audit_log,
                scope="audit",
            ),
        )

    async def _build_audit_page_context(
        self, request: HTTPRequest, broker: BrokerRequester
    ) -> Content:
        status = await broker.ask(GetStatus(limit=MEMBERS_SHOWN), StatusView)
        filters = AuditFilter(
            *(request.query.get(name, "").strip().lower() for name in ("event", "by", "about"))
        )
        head = (await broker.ask(audit.ListAudit(limit=1), audit.AuditView)).head_sequence
        before = min(request.get_int_query_parameter("before", default=head + 1), head + 1)
        rows, oldest = await search_audit_log(broker, filters, before)
        return {
            "entries": build_event_feed_entries(rows, status.members, include_routine=True),
            "filters": filters,
            "head": head,
            "older": oldest if oldest > 1 else 0,
            "checked": self._checked,
        }

    async def _verify_hash_chain(
        self, _request: HTTPRequest, broker: BrokerRequester
    ) -> HTTPResponse:
        verdict = await broker.ask(
            audit.VerifyAudit(), audit.AuditVerificationResult, timeout_ms=VERIFY_TIMEOUT_MS
        )
        self._checked = HashChainVerificationResult(verdict, wall_clock_s())
        return make_redirect_response("/audit")


async def search_audit_log(
    broker: BrokerRequester, filters: AuditFilter, before: int
) -> tuple[list[audit.AuditLogEntry], int]:
    """Return matching entries before `before`, oldest first, and where the search stopped."""
    matches: list[audit.AuditLogEntry] = []
    window = ROWS_SHOWN if filters == NO_FILTER else PAGE_SIZE
    lowest = max(1, before - SEARCHED_MAX)
    end = before
    while end > lowest and len(matches) < ROWS_SHOWN:
        start = max(lowest, end - window)
        pages = _iter_audit_pages(broker, start - 1, end)
        page_matches = [line async for page in pages for line in page if filters.matches(line)]
        remaining = ROWS_SHOWN - len(matches)
        if len(page_matches) > remaining:
            page_matches = page_matches[-remaining:]
            start = page_matches[0].sequence
        matches = page_matches + matches
        end = start
    return matches, end


async def _iter_audit_pages(
    broker: BrokerRequester, after: int, before: int, *, full: bool = False
) -> AsyncIterator[tuple[audit.AuditLogEntry, ...]]:
    """Yield pages of the entries between two sequence numbers, both exclusive."""
    while after < before - 1:
        page_request = audit.ListAudit(
            after=after, limit=min(PAGE_SIZE, before - after - 1), full=full
        )
        rows = (await broker.ask(page_request, audit.AuditView)).rows
        if not rows:
            return
        yield rows
        after = rows[-1].sequence


async def _export_audit_log(_request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    head = (await broker.ask(audit.ListAudit(limit=1), audit.AuditView)).head_sequence

    async def stream_export_lines() -> AsyncIterator[bytes]:
        async for page in _iter_audit_pages(broker, 0, head + 1, full=True):
            yield b"".join(map(encode_export_line, page))

    headers = {"Content-Disposition": 'attachment; filename="certmesh-audit.ndjson"'}
    return HTTPResponse(content_type=EXPORT_TYPE, headers=headers, stream=stream_export_lines())

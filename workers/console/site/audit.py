"""The audit page: search, verify and export the audit log."""

from collections.abc import AsyncIterator

import msgspec

from broker.common.clock import wall_clock_s
from broker.common.display.audit_export import encode_export_line
from broker.common.units import UnixSeconds
from broker.wire.cluster import audit
from broker.wire.cluster.audit import VERIFY_TIMEOUT_MS
from workers.console import audit_search
from workers.console.site import people
from workers.console.site.mesh import build_event_feed_entries
from workers.console.site.page_spec import Content, DashboardPageSpec, NonJSONReplyPlaceholder
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
)

ROWS_SHOWN = 60
EXPORT_TYPE = "application/x-ndjson"


class HashChainVerificationResult(msgspec.Struct, frozen=True):
    """The result and time of a hash chain verification."""

    verdict: audit.AuditVerificationResult
    at: UnixSeconds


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
            query=audit_search.QUERY,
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
        filters = audit_search.AuditFilter.from_request(request)
        before = request.get_int_query_parameter("before")
        view = await audit_search.search(broker, filters, before=before, limit=ROWS_SHOWN)
        names = {} if request.caller.lacks_admin_scope else await people.fetch_display_names(broker)
        rows = (_show_person_as_typed(row, names) for row in view.rows)
        return {
            "entries": build_event_feed_entries(rows, include_routine=True),
            "filters": filters,
            "head": view.head_sequence,
            "older": view.next_before,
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


def _show_person_as_typed(entry: audit.AuditLogEntry, names: dict[str, str]) -> audit.AuditLogEntry:
    field = "name" if entry.event == "site.granted" else "person"
    if shown := names.get(str(entry.fields.get(field))):
        return msgspec.structs.replace(entry, fields={**entry.fields, field: shown})
    return entry


async def _export_audit_log(_request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    head = (await broker.ask(audit.ListAudit(limit=1), audit.AuditView)).head_sequence

    async def stream_export_lines() -> AsyncIterator[bytes]:
        async for page in audit_search.iter_pages(broker, 0, head + 1, full=True):
            yield b"".join(map(encode_export_line, page))

    headers = {"Content-Disposition": 'attachment; filename="certmesh-audit.ndjson"'}
    return HTTPResponse(content_type=EXPORT_TYPE, headers=headers, stream=stream_export_lines())

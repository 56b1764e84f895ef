"""The API routes that list and search the audit log."""

from broker.wire.cluster import audit as wire
from workers.console import audit_search
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    IntQueryParameter,
    Route,
    make_json_response,
)


def _build_list_audit_request(request: HTTPRequest) -> wire.ListAudit:
    return wire.ListAudit(
        after=request.get_int_query_parameter("after", lowest=-1),
        limit=request.get_int_query_parameter("limit"),
        full=request.get_int_query_parameter("full") > 0,
    )


async def _search(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    view = await audit_search.search(
        broker,
        audit_search.AuditFilter.from_request(request),
        before=request.get_int_query_parameter("before"),
        limit=request.get_int_query_parameter("limit"),
    )
    return make_json_response(view)


AUDIT_ROUTES = (
    Route(
        method="GET",
        path="/v1/audit",
        summary="List audit log entries after ?after, or the last ?limit entries.",
        build_request=_build_list_audit_request,
        reply=wire.AuditView,
        scope="audit",
        query=(
            IntQueryParameter(
                name="after",
                summary="Start after this entry; -1 for the latest.",
                default=-1,
                lowest=-1,
            ),
            IntQueryParameter(name="limit", summary="Maximum number of entries.", default=100),
            IntQueryParameter(
                name="full",
                summary="Set to 1 to include all hashed fields, so that the chain can be verified.",
                default=0,
                highest=1,
            ),
        ),
    ),
    Route(
        method="GET",
        path="/v1/audit/search",
        summary="Find the last ?limit matching entries. Continue with ?before set to next_before.",
        serve=_search,
        reply=wire.AuditView,
        scope="audit",
        query=(
            *audit_search.QUERY,
            IntQueryParameter(name="limit", summary="Maximum number of entries.", default=100),
        ),
    ),
)

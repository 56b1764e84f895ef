"""The API route that lists the audit log."""

from broker.wire.cluster import audit as wire
from workers.shared.httpserver.routes import HTTPRequest, IntQueryParameter, Route


def _build_list_audit_request(request: HTTPRequest) -> wire.ListAudit:
    return wire.ListAudit(
        after=request.get_int_query_parameter("after", lowest=-1),
        limit=request.get_int_query_parameter("limit"),
        full=request.get_int_query_parameter("full") > 0,
    )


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
)

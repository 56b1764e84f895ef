"""The API route that lists merge conflicts for review."""

from broker.wire.cluster import failover as wire
from workers.shared.httpserver.routes import IntQueryParameter, Route, StrQueryParameter

LIMIT_REVIEWS = IntQueryParameter(name="limit", summary="Maximum number of conflicts.", default=500)


FAILOVER_ROUTES = (
    Route(
        method="GET",
        path="/v1/reviews",
        summary="List the merge conflicts that need review.",
        build_request=lambda request: wire.ListMergeConflictReviews(
            limit=request.get_int_query_parameter("limit"), match=request.query.get("match", "")
        ),
        reply=wire.MergeConflictListView,
        scope="read",
        query=(
            LIMIT_REVIEWS,
            StrQueryParameter(name="match", summary="Only reviews with this subject or ID prefix."),
        ),
    ),
)

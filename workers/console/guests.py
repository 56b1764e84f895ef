"""The API route that lists guests."""

from broker.wire.certificates import guests as wire
from workers.shared.httpserver.routes import IntQueryParameter, Route, StrQueryParameter

LIMIT = IntQueryParameter(name="limit", summary="Maximum number of entries.", default=200)
AFTER = StrQueryParameter(name="after", summary="The `next_after` value of the previous page.")
REVOKED = StrQueryParameter(
    name="revoked", summary="List revoked instead of active entries.", choices=("true", "false")
)


GUEST_ROUTES = (
    Route(
        method="GET",
        path="/v1/guests",
        summary="List devices and services by name.",
        build_request=lambda request: wire.ListGuests(
            after=request.query.get("after", ""),
            limit=request.get_int_query_parameter("limit"),
            revoked=request.query.get("revoked") == "true",
        ),
        reply=wire.GuestsView,
        scope="read",
        query=(LIMIT, AFTER, REVOKED),
    ),
)

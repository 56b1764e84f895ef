"""The API route that lists members."""

from broker.wire.hosts import roster as wire
from workers.shared.httpserver import routes

LIMIT_MEMBERS = routes.IntQueryParameter(
    name="limit", summary="Maximum number of hosts.", default=500
)
MEMBERS_QUERY = (
    routes.StrQueryParameter(
        name="after", summary="Start after this host, or pass `next_after` from the previous page."
    ),
    routes.StrQueryParameter(
        name="order",
        summary="Sort by name, or sort active hosts by the expiry of the served certificate.",
        choices=("host", "expiry"),
    ),
    routes.IntQueryParameter(
        name="expiring_s",
        summary="Only hosts whose certificate expires within this many seconds.",
    ),
    routes.StrQueryParameter(
        name="state", summary="Only hosts with this state or delivery status."
    ),
)


def build_list_members_request(request: routes.HTTPRequest) -> wire.ListMembers:
    """Build the broker request for one page of the member list."""
    return wire.ListMembers(
        after=request.query.get("after", ""),
        limit=request.get_int_query_parameter("limit"),
        order="expiry" if request.query.get("order") == "expiry" else "host",
        expiring_s=request.get_int_query_parameter("expiring_s", default=-1),
        state=request.query.get("state", ""),
    )


ROSTER_ROUTES = (
    routes.Route(
        method="GET",
        path="/v1/members",
        summary="List hosts, paginated with ?after and ?limit.",
        build_request=build_list_members_request,
        reply=wire.MembersView,
        scope="read",
        query=(LIMIT_MEMBERS, *MEMBERS_QUERY),
    ),
)

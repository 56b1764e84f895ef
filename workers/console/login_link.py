"""`POST /v1/dashboard/open`: create a one-time dashboard login link for the local user."""

from collections.abc import Awaitable, Callable

from broker.common.clock import boottime_ms
from broker.wire.console_api import DashboardLoginLink, OpenDashboardSessionBody
from workers.console.sessions import LINK_TTL_MS, SessionStore
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    make_json_response,
)

CREATED = 201
LOGIN_PATH = "/login/"
OpenDashboard = Callable[[OpenDashboardSessionBody], Awaitable[tuple[SessionStore, str]]]


class LoginLinkHandler:
    """Creates dashboard login links.

    Args:
        open_dashboard: Opens the requested listener if necessary, and returns its sessions and its
            origin, such as `http://127.0.0.1:7641`.
    """

    def __init__(self, open_dashboard: OpenDashboard) -> None:
        self._open_dashboard = open_dashboard

    def routes(self) -> tuple[Route, ...]:
        """Return the route. It is local only, so a token or session cannot create a session."""
        return (
            Route(
                method="POST",
                path="/v1/dashboard/open",
                idempotent=False,
                summary="Create a single-use dashboard login link that is valid for two minutes.",
                body=OpenDashboardSessionBody,
                reply=DashboardLoginLink,
                serve=self._create_one_time_login_link,
                statuses=(CREATED,),
            ),
        )

    async def _create_one_time_login_link(
        self, request: HTTPRequest, _broker: BrokerRequester
    ) -> HTTPResponse:
        body = request.get_typed_body(OpenDashboardSessionBody)
        operator = request.caller.operator
        sessions, origin = await self._open_dashboard(body)
        secret = sessions.create_login_link(operator, body.scopes, boottime_ms())
        link = DashboardLoginLink(
            url=f"{origin}{LOGIN_PATH}{secret}",
            ttl_s=LINK_TTL_MS // 1000,
            operator=operator,
            scopes=body.scopes,
        )
        return HTTPResponse(make_json_response(link).body, CREATED)

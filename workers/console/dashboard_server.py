"""The loopback HTTP server for the dashboard and the token-authenticated API.

It opens at startup if `listen.dashboard` is set, and otherwise on the first `certmesh open`.
"""

import asyncio
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING

from aiohttp import hdrs, web

from broker.common.clock import boottime_ms
from broker.common.errors import ErrorCode, MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.throttle import PerKeyIntervalThrottle
from workers.console.dashboard_auth import DashboardAuthenticator, check_loopback_address
from workers.console.listen import start_http_server_on_port
from workers.console.unreplicated import WarningDispatcher
from workers.shared.httpserver.dispatch import RequestDispatcher, identify_caller_by_address
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.routes import BrokerRequester, Caller, RouteTable
from workers.shared.httpserver.server import LOG_INTERVAL_MS, HTTPServer

if TYPE_CHECKING:
    from workers.console.site.service import DashboardSite

ANY_PORT = "127.0.0.1:0"


class DashboardServer:
    """Serves the dashboard pages and the API behind the same authentication.

    Args:
        address: The `host:port` to listen on, or "" to open on demand.
        broker: The broker client.
        limits: Resource limits for clients.
        api: The API routes.
        build: Creates the site. It is called on the first request, to save memory on idle nodes.
        name: The listener's name in logs and metrics.

    Raises:
        SettingsError: `address` is not a loopback address.
    """

    def __init__(
        self,
        address: str,
        broker: BrokerRequester,
        limits: HTTPServerLimits,
        api: RouteTable,
        build: Callable[[], DashboardSite],
        name: str = "dashboard",
    ) -> None:
        if address:
            check_loopback_address(address)  # fail at startup: retrying cannot fix the setting
        self._address = address
        self._log_throttle = PerKeyIntervalThrottle(1)
        self._history_task: asyncio.Task[None] | None = None
        self._load_site = partial(self._build_dispatchers, broker, limits, api, build)
        self.server = HTTPServer(name, self._serve, limits, meter=broker.meter)

    @property
    def is_ready(self) -> bool:
        """Whether the dashboard port is open, or is not configured to be open."""
        return self.server.is_open or not self._address

    def round(self) -> None:
        """Open the dashboard port if an address is set and the port is not open yet.

        Raises:
            UnavailableError: The port is in use.
        """
        if not self.is_ready:
            start_http_server_on_port(self.server, self._address, "listen.dashboard")

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        return await self._page_or_api_router(request).handle_request(request)

    @cached_property
    def _page_or_api_router(self) -> Callable[[web.BaseRequest], RequestDispatcher]:
        """Return the function that routes a request to the dashboard pages or to the API."""
        return self._load_site()

    def _build_dispatchers(
        self,
        broker: BrokerRequester,
        limits: HTTPServerLimits,
        api: RouteTable,
        build: Callable[[], DashboardSite],
    ) -> Callable[[web.BaseRequest], RequestDispatcher]:
        """Load the site and return a function that routes each request to the pages or the API."""
        site = build()
        self._history_task = asyncio.create_task(site.history.run(broker))
        pages = RouteTable(site.routes())
        guard = DashboardAuthenticator(site.sessions, broker)
        common = (broker, identify_caller_by_address, limits, self._log_auth_failure)
        page_dispatcher = WarningDispatcher(
            pages, *common, guard=guard, render_error=site.render_error_page
        )
        api_dispatcher = WarningDispatcher(api, *common, guard=guard)

        def choose_page_or_api_dispatcher(request: web.BaseRequest) -> RequestDispatcher:
            path = request.rel_url.raw_path
            # For unknown paths, browsers get an HTML error and other clients get JSON.
            is_unknown_page = not api.has_path(path) and "text/html" in request.headers.get(
                hdrs.ACCEPT, ""
            )
            return page_dispatcher if pages.has_path(path) or is_unknown_page else api_dispatcher

        return choose_page_or_api_dispatcher

    def open_port_and_get_address(self) -> str:
        """Open the port, on a random port number if none is configured, and return its address."""
        self._address = self._address or ANY_PORT
        self.round()
        return self.server.address

    async def close(self) -> None:
        """Finish the requests in flight and close the server."""
        if self._history_task is not None:
            self._history_task.cancel()
            await asyncio.gather(self._history_task, return_exceptions=True)
        await self.server.close()

    def _log_auth_failure(self, caller: Caller | None, error: MeshError) -> None:
        if error.code not in (ErrorCode.BAD_CREDENTIAL, ErrorCode.FORBIDDEN):
            return
        count = self._log_throttle.count_occurrences_unless_throttled(
            "callers", boottime_ms(), LOG_INTERVAL_MS
        )
        if not count:
            return
        log(
            EventName.AUTH_FAILED,
            listener=self.server.name,
            source=caller.source if caller else "",
            code=error.code.value,
            count=count,
        )

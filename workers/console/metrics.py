"""The Prometheus metrics port: plain HTTP, unauthenticated and read-only.

It exposes no secrets, but it does reveal host names and dates, so it binds to loopback by default.
On loopback the `Host` header must name this machine, which prevents DNS rebinding.
"""

import asyncio
from ipaddress import ip_address

from broker.common.clock import boottime_ms
from broker.common.errors import MeshError
from broker.common.units import Millis
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricSample, MetricsView
from workers.console.dashboard_auth import require_localhost_host_header
from workers.console.listen import start_http_server_on_port
from workers.shared.httpserver.dispatch import (
    RequestCredentials,
    RequestDispatcher,
    identify_caller_by_address,
)
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import parse_host_and_port
from workers.shared.httpserver.routes import (
    BrokerRequester,
    Caller,
    HTTPRequest,
    HTTPResponse,
    Route,
    RouteTable,
)
from workers.shared.httpserver.server import HTTPServer

TEXT_FORMAT = "text/plain; version=0.0.4; charset=utf-8"
CACHE_MS = 1_000
"""How long a scrape result is cached, which limits the load on the broker."""
TIMEOUT_MS = 2_000
BROKER_DOWN = MetricsView(readings=(MetricSample(Metric.WORKER_UP.name, ("broker",), 0),))
"""Reported while the broker is unavailable, since it is more useful than a failed scrape."""


class MetricsServer:
    """Serves `/metrics` and the health checks on `listen.metrics`, unless that is empty."""

    def __init__(self, address: str, broker: BrokerRequester, limits: HTTPServerLimits) -> None:
        self._address = address
        routes = (*MetricsHandler().routes(), *HealthHandler().routes())
        guard = authorize_if_host_header_is_local if address and _is_loopback(address) else None
        dispatcher = RequestDispatcher(
            RouteTable(routes), broker, identify_caller_by_address, limits, guard=guard
        )
        self.server = HTTPServer("metrics", dispatcher.handle_request, limits, meter=broker.meter)

    def round(self) -> None:
        """Open the port if it is configured and not open yet.

        Raises:
            UnavailableError: The port cannot be opened.
        """
        if self._address and not self.server.is_open:
            start_http_server_on_port(self.server, self._address, "listen.metrics")


class MetricsHandler:
    """Handles scrapes, caching the result for a second."""

    def __init__(self) -> None:
        self._response = HTTPResponse()
        self._fresh_until = Millis(0)
        self._lock = asyncio.Lock()

    def routes(self) -> tuple[Route, ...]:
        """Return the `/metrics` route."""
        return (
            Route(
                method="GET",
                path="/metrics",
                summary="Get this host's metrics in the Prometheus text format.",
                reply=MetricsView,
                serve=self._serve_metrics,
                scope="none",
                media=TEXT_FORMAT,
            ),
        )

    async def _serve_metrics(self, _request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        async with self._lock:
            if boottime_ms() >= self._fresh_until:
                self._response = await _fetch_metrics(broker)
                self._fresh_until = Millis(boottime_ms() + CACHE_MS)
            return self._response


async def authorize_if_host_header_is_local(
    caller: Caller, credentials: RequestCredentials
) -> Caller:
    """Return the caller, or raise ForbiddenError if the `Host` header is not local.

    The check blocks DNS rebinding, and a browser always sends the header. HAProxy's checks do not.
    """
    if credentials.host:
        require_localhost_host_header(credentials.host)
    return caller


async def _fetch_metrics(broker: BrokerRequester) -> HTTPResponse:
    try:
        view = await broker.ask(GetMetrics(), MetricsView, timeout_ms=TIMEOUT_MS)
    except MeshError:
        view = BROKER_DOWN
    # Use a thread: the import takes about 100 ms, and rendering a large mesh is slow too.
    return HTTPResponse(await asyncio.to_thread(_render_metrics, view), content_type=TEXT_FORMAT)


def _render_metrics(view: MetricsView) -> bytes:
    from workers.console.prometheus_collector import render_prometheus_text  # noqa: PLC0415 (imported on the first scrape)

    return render_prometheus_text(view)


def _is_loopback(address: str) -> bool:
    host, _port = parse_host_and_port(address)
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"

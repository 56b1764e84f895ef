"""The console process, which serves the admin API on a Unix socket and a loopback port.

The socket authenticates callers by peer credentials. The port authenticates them by API token or
browser session, and opens at startup if configured or otherwise on the first `certmesh open`. Both
have the same routes, and each route declares the scope that a token or session needs.
`listen.dashboard_https` or `certmesh open --https` adds a third listener, which accepts no tokens.
"""

import asyncio
import contextlib
import os
import secrets
from typing import TYPE_CHECKING, NoReturn

from broker.common import rehearsal
from broker.common.clock import boottime_ms
from broker.common.errors import MeshError, UnavailableError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack
from broker.wire.console_api import OpenDashboardSessionBody
from broker.wire.people.dashboard import ReportDashboardSessions
from workers.console.api_rules import require_node_user_or_root
from workers.console.composite_handlers import LocalNodeAPIHandler
from workers.console.dashboard_server import DashboardServer
from workers.console.forwarding import ForwardingClient
from workers.console.journal_event_stream import EventStreamHandler
from workers.console.login import build_login_routes
from workers.console.login_link import LoginLinkHandler, OpenDashboard
from workers.console.metrics import MetricsServer
from workers.console.phone_links.routes import LoadLinks, build_link_routes
from workers.console.routes import BROKER_ROUTES, build_local_node_routes
from workers.console.service_grants import build_service_routes
from workers.console.sessions import SessionStore
from workers.console.tokens import TokenHandler
from workers.console.unreplicated import WarningDispatcher
from workers.shared.httpserver.connection import Connection
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.idempotency import IdempotentSecretGenerator
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import open_unix_listener, remove_socket_file_if_same_inode
from workers.shared.httpserver.openapi import append_openapi_document_route
from workers.shared.httpserver.routes import BrokerRequester, Caller, Route, RouteTable
from workers.shared.httpserver.server import HTTPServer, OriginOf, get_unix_connection_origin
from workers.shared.os_accounts import lookup_account

if TYPE_CHECKING:
    from workers.console.https_dashboard import HTTPSDashboard
    from workers.console.phone_links.server import PhoneLinks
    from workers.console.site.service import DashboardSite

SESSION_REPORT_S = 2.0


class ConsoleService:
    """A node's admin API socket, dashboard server and metrics server.

    Args:
        settings: The node's settings; `[enrollment]` and `[listen]` are used.
        paths: The node's file and socket paths.
        broker: The broker client.
        limits: Resource limits for clients.
        origin_of: Identifies the peer of a connection. Tests override it to simulate other users.
    """

    def __init__(
        self,
        settings: Settings,
        paths: Paths,
        broker: BrokerRequester,
        limits: HTTPServerLimits,
        origin_of: OriginOf = get_unix_connection_origin,
    ) -> None:
        self._paths = paths
        self._limits = limits
        self._inode = 0
        self._settings = settings
        self._broker = ForwardingClient(broker, paths)
        self._sessions = SessionStore()
        self._https: HTTPSDashboard | None = None
        self._reporter: asyncio.Task[None] | None = None
        self._links: PhoneLinks | None = None
        routes = build_admin_api_routes(settings, paths, self._open_dashboard, self._load_links)
        table = RouteTable(routes)
        self._api = table
        local = WarningDispatcher(table, self._broker, identify_unix_socket_caller, limits)
        self.server = HTTPServer(
            "local", local.handle_request, limits, origin_of, meter=broker.meter
        )
        self._dashboard = self._create_dashboard_server(
            settings.listen.dashboard, self._sessions, "dashboard"
        )
        self.metrics = MetricsServer(settings.listen.metrics, broker, limits)

    @property
    def dashboard(self) -> HTTPServer:
        """The HTTP server on the dashboard port."""
        return self._dashboard.server

    @property
    def is_open(self) -> bool:
        """Whether the socket, and the dashboard port if enabled, are accepting connections."""
        return self.server.is_open and self._dashboard.is_ready

    def reload_certificate_and_listeners(self) -> None:
        """Open any closed listeners, starting with the socket because the CLI depends on it.

        Raises:
            ConflictError: Another process is listening on the socket.
            UnavailableError: A listener cannot be opened.
        """
        if not self.server.is_open:
            self._open_admin_api_socket()
        try:
            self._dashboard.round()
            self.metrics.round()
        finally:
            # A port that is in use must not keep the HTTPS listener open to the network.
            if self._https is not None or self._settings.listen.dashboard_https:
                self._load_https_dashboard().round()

    def _open_admin_api_socket(self) -> None:
        path = self._paths.api_socket
        try:
            listener = open_unix_listener(path, self._limits.backlog)
            self._inode = path.stat().st_ino
        except OSError as error:
            raise UnavailableError(f"cannot listen on {path}: {error.strerror or error}") from None
        self.server.open(listener, None)
        log(EventName.LISTENER_OPENED, listener=self.server.name, address=str(path))

    async def close(self) -> None:
        """Finish the requests in flight and remove the socket."""
        remove_socket_file_if_same_inode(self._paths.api_socket, self._inode)
        if self._reporter is not None:
            self._reporter.cancel()
        servers = (self.server, self._dashboard, self._https, self._links, self.metrics.server)
        await asyncio.gather(*(server.close() for server in servers if server is not None))
        self._broker.close()

    def _create_dashboard_server(
        self, address: str, sessions: SessionStore, name: str
    ) -> DashboardServer:
        def load_site() -> DashboardSite:
            from workers.console.site.service import DashboardSite  # noqa: PLC0415 (lazy import)

            api = self._api.routes
            changes = self._broker.changes
            return DashboardSite(
                sessions, self._settings, self._paths, api, changes, self._load_links
            )

        return DashboardServer(address, self._broker, self._limits, self._api, load_site, name)

    async def _open_dashboard(self, body: OpenDashboardSessionBody) -> tuple[SessionStore, str]:
        if body.https and self._paths.is_rehearsal:
            raise rehearsal.build_refusal("open a port to other machines")
        if body.https:
            https = self._load_https_dashboard()
            opened = https.sessions, await https.open_and_get_origin(body.port)
        else:
            opened = self._sessions, f"http://{self._dashboard.open_port_and_get_address()}"
        if self._reporter is not None:
            self._reporter.cancel()
        # It starts after the caller has added its link.
        self._reporter = asyncio.create_task(self._report_sessions())
        return opened

    async def _report_sessions(self) -> None:
        """Tell the broker who has a link or a session, until nobody does."""
        stores = (self._sessions, self._https.sessions) if self._https else (self._sessions,)
        while True:
            valid = tuple(s.describe() for store in stores for s in store.list_valid(boottime_ms()))
            with contextlib.suppress(MeshError):
                await self._broker.ask(ReportDashboardSessions(valid), Ack)
            if not valid:
                return
            await asyncio.sleep(SESSION_REPORT_S)

    def _load_links(self) -> PhoneLinks:
        if self._links is None:
            from workers.console.phone_links.server import PhoneLinks  # noqa: PLC0415 (lazy import)

            self._links = PhoneLinks(self._settings, self._paths, self._broker)
        return self._links

    def _load_https_dashboard(self) -> HTTPSDashboard:
        if self._https is None:
            from workers.console.https_dashboard import HTTPSDashboard  # noqa: PLC0415 (lazy import)

            sessions = SessionStore(https=True)
            server = self._create_dashboard_server("", sessions, "dashboard-https")
            self._https = HTTPSDashboard(self._settings, self._paths, server, sessions)
        return self._https


def _raise_unavailable(*_arguments: object) -> NoReturn:
    raise UnavailableError("these routes are not part of a running console")


def build_admin_api_routes(
    settings: Settings,
    paths: Paths,
    open_dashboard: OpenDashboard = _raise_unavailable,
    load_links: LoadLinks = _raise_unavailable,
) -> tuple[Route, ...]:
    """Return all admin API routes, for both the socket and the dashboard port."""
    secret_source = IdempotentSecretGenerator(secrets.token_bytes(32))
    login_links = LoginLinkHandler(open_dashboard)
    routes = BROKER_ROUTES + TokenHandler(secret_source).routes() + login_links.routes()
    routes += EventStreamHandler(paths).routes() + build_login_routes(paths, settings.outbound)
    routes += (*build_service_routes(paths), *build_link_routes(load_links))
    local = build_local_node_routes(LocalNodeAPIHandler(settings, paths, secret_source))
    by_path = sorted(routes + local, key=lambda route: (route.path, route.method))
    return append_openapi_document_route((*by_path, *HealthHandler().routes()))


def identify_unix_socket_caller(connection: Connection) -> Caller:
    """Identify a caller on the Unix socket by its account name.

    Raises:
        ForbiddenError: The caller is neither the node's user nor root.
    """
    uid = require_node_user_or_root(connection.origin.uid, os.geteuid())
    account = lookup_account(uid)
    source = connection.origin.source
    if account.shared:
        return Caller(source=source, account=account.name)
    return Caller(source=source, operator=account.name)

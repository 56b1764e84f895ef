"""The gateway process: open the listeners once a certificate exists, and reload it on change.

Failures are logged once and retried. The old certificate stays in use until a new one has loaded
successfully.
"""

import asyncio
import ssl
from socket import socket
from typing import TYPE_CHECKING

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import ErrorCode, MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.runtime.throttle import PerKeyIntervalThrottle
from broker.common.settings.sections import Settings
from workers.gateway.heartbeat_batching import batch_heartbeats
from workers.gateway.limits import require_room_for_members
from workers.gateway.peer_identity import identify_peer
from workers.gateway.request_rules import check_peer_certificate_not_expired
from workers.gateway.routes import ENROLL_ROUTES, MESH_ROUTES
from workers.gateway.tls import TLSContexts, build_tls_contexts
from workers.shared import activation
from workers.shared.httpserver.connection import Connection
from workers.shared.httpserver.dispatch import RequestDispatcher, identify_caller_by_address
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import (
    adopt_tcp_listener,
    explain_listen_error,
    open_tcp_listener,
    parse_host_and_port,
)
from workers.shared.httpserver.routes import BrokerRequester, Caller, RouteTable
from workers.shared.httpserver.server import LOG_INTERVAL_MS, HTTPServer
from workers.shared.httpserver.tls import TLSMaterial, load_tls_material

if TYPE_CHECKING:
    from workers.gateway.check.server import RevocationCheck

AUTH_FAILURE_CODES = frozenset({ErrorCode.REVOKED, ErrorCode.NOT_A_MEMBER, ErrorCode.FORBIDDEN})


class Gateway:
    """The enrollment, mesh and trust page servers of one gateway process."""

    def __init__(
        self, settings: Settings, paths: Paths, broker: BrokerRequester, limits: HTTPServerLimits
    ) -> None:
        self._listen = settings.listen
        for address in filter(None, (self._listen.enroll, self._listen.mesh, self._listen.http)):
            parse_host_and_port(address)  # fail at startup: retrying cannot fix the setting
        self._paths = paths
        self._limits = limits
        self._material: TLSMaterial | None = None
        self._contexts: TLSContexts | None = None
        self._log_throttle = PerKeyIntervalThrottle(1)
        health = HealthHandler().routes()
        enroll = RequestDispatcher(
            RouteTable(ENROLL_ROUTES + health), broker, identify_caller_by_address, limits
        )
        mesh = RequestDispatcher(
            RouteTable(MESH_ROUTES + health),
            broker,
            identify_caller_by_certificate,
            limits,
            self._log_auth_failure,
        )
        self.enroll = HTTPServer("enroll", enroll.handle_request, limits, meter=broker.meter)
        handle = batch_heartbeats(mesh.handle_request, lambda: self.mesh.connection_count)
        self.mesh: HTTPServer = HTTPServer("mesh", handle, limits, meter=broker.meter)
        self.http: HTTPServer | None = None
        if self._listen.http:
            from workers.gateway.trust_page.server import TrustPage, build_trust_page_server  # noqa: PLC0415 (off by default)

            page = TrustPage(settings, paths)
            self.http = build_trust_page_server(page, broker, identify_caller_by_address, limits)
        self.check: RevocationCheck | None = None
        if self._listen.check:
            from workers.gateway.check import server as check_server  # noqa: PLC0415 (off by default)

            parse_host_and_port(self._listen.check)
            self.check = check_server.RevocationCheck(settings, paths, broker, limits)
        self._held_check: socket | None = None
        if activation.has_socket():
            self._held_check = adopt_tcp_listener(activation.DESCRIPTOR, self._listen.check)

    @property
    def version(self) -> str:
        """The certificate version presented to new connections, or "" if none is loaded."""
        return self._material.directory.name if self._material else ""

    def reload_certificate_and_listeners(self) -> None:
        """Reload the certificate if it changed, and open any closed listeners.

        Raises:
            UnavailableError: The certificate or a port is unavailable, or the mesh port is nearly
                full. Open listeners are unaffected.
        """
        try:
            self._reload_certificate_and_listeners()
        finally:
            if self.check is not None:  # it needs neither a certificate nor the other ports
                self._open_listener(self.check.server, self._listen.check, None)
                self.check.start_refreshing()

    def _reload_certificate_and_listeners(self) -> None:
        material = load_tls_material(self._paths)
        if material != self._material:
            self._swap_tls_contexts(material, build_tls_contexts(material))
        assert self._contexts is not None
        self._open_listener(self.enroll, self._listen.enroll, self._contexts.enroll)
        self._open_listener(self.mesh, self._listen.mesh, self._contexts.mesh)
        if self.http is not None:  # last, so that a busy port cannot keep the others closed
            self._open_listener(self.http, self._listen.http, None)
        require_room_for_members(
            self._limits, self.mesh.connection_count, self.mesh.authenticated_count
        )

    @property
    def is_open(self) -> bool:
        """Whether the listeners that the mesh needs are accepting connections."""
        pairs = ((self.enroll, self._listen.enroll), (self.mesh, self._listen.mesh))
        return all(server.is_open for server, address in pairs if address)

    async def close(self) -> None:
        """Shut down the servers gracefully."""
        servers = filter(None, (self.enroll, self.mesh, self.http))
        check = () if self.check is None else (self.check.close(),)
        await asyncio.gather(*(server.close() for server in servers), *check)

    def _swap_tls_contexts(self, material: TLSMaterial, contexts: TLSContexts) -> None:
        self._material = material
        self._contexts = contexts
        for server, context in ((self.enroll, contexts.enroll), (self.mesh, contexts.mesh)):
            if server.is_open:
                server.swap_tls_context(context)
                log(EventName.LISTENER_RELOADED, listener=server.name, version=self.version)

    def _open_listener(
        self, server: HTTPServer, address: str, context: ssl.SSLContext | None
    ) -> None:
        if server.is_open or not address:
            return
        server.open(self._bind_socket(address), context)
        log(EventName.LISTENER_OPENED, listener=server.name, address=address, version=self.version)

    def _bind_socket(self, address: str) -> socket:
        if self._held_check is not None and address == self._listen.check:
            return self._held_check
        try:
            return open_tcp_listener(address, self._limits.backlog)
        except OSError as error:
            raise explain_listen_error(address, error, "it under [listen]") from None

    def _log_auth_failure(self, caller: Caller | None, error: MeshError) -> None:
        if error.code not in AUTH_FAILURE_CODES or caller is None or caller.peer is None:
            return
        count = self._log_throttle.count_occurrences_unless_throttled(
            "members", boottime_ms(), LOG_INTERVAL_MS
        )
        if count:
            log(
                EventName.AUTH_FAILED,
                listener=self.mesh.name,
                peer=caller.peer.host,
                serial=caller.peer.serial,
                code=error.code.value,
                count=count,
            )


def identify_caller_by_certificate(connection: Connection) -> Caller:
    """Identify a caller on the mesh port by its certificate. Runs for every request.

    Raises:
        NotAMemberError: The certificate identifies no host or has expired since the handshake.
    """
    peer = identify_peer(connection)
    check_peer_certificate_not_expired(peer, wall_clock_s())
    return Caller(source=peer.address, peer=peer)

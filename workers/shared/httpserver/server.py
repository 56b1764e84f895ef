"""An HTTP server with a bounded number of connections.

It accepts connections itself instead of using asyncio's server, for three reasons:

- The TLS context is chosen per connection, so a new one can be swapped in at any time without
  affecting open connections.
- Connections are counted and limited before the costly handshake.
- The peer credentials of a Unix socket can be read.
"""

import asyncio
import ssl
from collections.abc import Callable
from ipaddress import IPv6Address, ip_address, ip_network
from socket import (
    AF_UNIX,
    IPPROTO_TCP,
    SO_PEERCRED,
    SOL_SOCKET,
    TCP_NODELAY,
    TCP_USER_TIMEOUT,
    socket,
)

from aiohttp import web

from broker.common.clock import boottime_ms
from broker.common.errors import ThrottledError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.throttle import PerKeyIntervalThrottle, TokenBuckets
from workers.shared.httpserver.connection import Connection, ConnectionOrigin
from workers.shared.httpserver.limits import (
    AuthenticatedQuota,
    ConnectionQuota,
    HTTPServerLimits,
    RejectionLogThrottle,
)
from workers.shared.httpserver.metrics import ListenerMetrics, Serve
from workers.shared.httpserver.problem import to_http_error

ACCEPT_BATCH = 32
"""Connections accepted per wakeup, so that a flood cannot starve open connections."""
EVICTED_MAX = 16
"""Maximum evicted connections that still hold a descriptor. Closing takes a few loop iterations."""
ACCEPT_PAUSE_S = 0.5
"""Pause after running out of descriptors, to avoid a busy loop."""
TLS_SHUTDOWN_S = 2.0
SEND_STALL_MS = 30_000
"""TCP_USER_TIMEOUT: drop a peer that acknowledges nothing for this long."""
CREDENTIAL_BYTES = 12
IPV6_GROUP_PREFIX = 64
"""An IPv6 subscriber has at least a /64 (RFC 6177), so limits treat it as one source.

Our own /64 is exempt: it is the whole LAN, and one host could otherwise lock out all others.
"""
FIRST_REQUEST_GRACE_MS = 1_000
"""When the server is full, any connection that has sent no request for this long can be evicted."""
LOG_INTERVAL_MS = 10_000

OriginOf = Callable[[socket], ConnectionOrigin]


def get_tcp_connection_origin(peer: socket) -> ConnectionOrigin:
    source, local = (
        normalize_address(str(end[0])) for end in (peer.getpeername(), peer.getsockname())
    )
    is_near = ":" in source and _group_address_by_ipv6_prefix(
        source
    ) == _group_address_by_ipv6_prefix(local)
    return ConnectionOrigin(source=source, is_near=is_near)


def normalize_address(text: str) -> str:
    """Return an IP address in the canonical form used for comparison and in certificates.

    A dual-stack listener sees IPv4 clients as `::ffff:a.b.c.d` (RFC 4291 2.5.5.2). The zone of a
    link-local address is removed because it is meaningless on other machines.
    """
    address = ip_address(text.partition("%")[0])
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return str(mapped or address)


def get_rate_limit_key_for_address(origin: ConnectionOrigin) -> str:
    """Return the key under which a client's connections and requests are rate limited.

    This is a local user, an IPv4 address, an on-link IPv6 address, or a remote IPv6 /64.
    """
    if origin.is_near or origin.uid is not None:
        return origin.source
    return _group_address_by_ipv6_prefix(origin.source)


def _group_address_by_ipv6_prefix(source: str) -> str:
    return str(ip_network((source, IPV6_GROUP_PREFIX), strict=False)) if ":" in source else source


def get_unix_connection_origin(peer: socket) -> ConnectionOrigin:
    """Return the origin of a Unix socket connection, using SO_PEERCRED."""
    raw = peer.getsockopt(SOL_SOCKET, SO_PEERCRED, CREDENTIAL_BYTES)
    uid = int.from_bytes(raw[4:8], "little")  # struct ucred: pid, uid, gid (unix(7))
    return ConnectionOrigin(source=f"uid:{uid}", uid=uid)


class HTTPServer:
    """One listener and its connections."""

    def __init__(
        self,
        name: str,
        serve: Serve,
        limits: HTTPServerLimits,
        origin_of: OriginOf = get_tcp_connection_origin,
        *,
        meter: MetricsRecorder | None = None,
    ) -> None:
        self.name = name
        self.limits = limits
        self._loop = asyncio.get_running_loop()
        self._meter = ListenerMetrics(meter or MetricsRecorder(), name)
        self._server = web.Server(self._meter.wrap_handler_with_metrics(serve))
        self._origin_of = origin_of
        self._context: ssl.SSLContext | None = None
        self._listener: socket | None = None
        self._quota: ConnectionQuota[_ConnectionSlot] = ConnectionQuota(
            limits.per_source, limits.connections
        )
        self._authenticated: AuthenticatedQuota[_ConnectionSlot] = AuthenticatedQuota(
            limits.per_source, limits.authenticated
        )
        self._evicted: set[_ConnectionSlot] = set()
        self._connection_rate = TokenBuckets()
        self._request_rate = TokenBuckets()
        self._empty = asyncio.Event()
        self._empty.set()
        self._handshakes: set[asyncio.Task[None]] = set()
        self._throttled_log = RejectionLogThrottle()
        self._handshake_log = RejectionLogThrottle()
        self._accept_error_log = PerKeyIntervalThrottle(1)
        self._resume: asyncio.TimerHandle | None = None

    @property
    def connection_count(self) -> int:
        """The number of open connections, including those still handshaking."""
        return self._quota.count + len(self._authenticated)

    @property
    def authenticated_count(self) -> int:
        """The number of connections that count toward `limits.authenticated`."""
        return len(self._authenticated)

    @property
    def is_open(self) -> bool:
        """Whether new connections are accepted."""
        return self._listener is not None

    @property
    def address(self) -> str:
        """The TCP address as `host:port`. The server must be open."""
        assert self._listener is not None, "the server is not open"
        host, port, *_ = self._listener.getsockname()
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def open(self, listener: socket, context: ssl.SSLContext | None) -> None:
        """Start accepting connections on `listener`, with TLS unless `context` is None."""
        assert self._listener is None, "the server is already open"
        listener.settimeout(0)
        self._listener = listener
        self._context = context
        self._loop.add_reader(listener, self._accept_pending_connections)

    def swap_tls_context(self, context: ssl.SSLContext) -> None:
        """Use `context` for new connections. Open connections are not affected.

        The certificate, key and trusted roots change together. Handshakes in progress finish with
        the old context. That is safe because every request is checked against the roster.
        """
        assert self._context is not None, "the server does not use TLS"
        self._context = context

    async def close(self) -> None:
        """Stop accepting, let requests in flight finish for a bounded time, close the rest."""
        if self._listener is None:
            return
        self._stop_accepting(self._listener)
        if self._handshakes:
            await asyncio.wait(self._handshakes, timeout=self.limits.drain_s)
        for connection in self._server.connections:
            assert isinstance(connection, Connection)
            connection.close_gracefully()
        try:
            async with asyncio.timeout(self.limits.drain_s):
                await self._empty.wait()
        except TimeoutError:
            await self._server.shutdown(timeout=0.1)

    def _stop_accepting(self, listener: socket) -> None:
        if self._resume is not None:
            self._resume.cancel()
        self._loop.remove_reader(listener)
        # Accept the backlog first, because closing the listener would reset those connections.
        self._accept_pending_connections()
        listener.close()
        self._listener = None

    def _accept_pending_connections(self) -> None:
        assert self._listener is not None
        for _ in range(ACCEPT_BATCH):
            try:
                peer, _address = self._listener.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                if self._accept_error_log.allow("descriptors", boottime_ms(), LOG_INTERVAL_MS):
                    reason = error.strerror or type(error).__name__
                    log(EventName.LISTENER_DELAYED, listener=self.name, reason=reason)
                self._pause_accepting()
                return
            self._admit_connection(peer)

    def _pause_accepting(self) -> None:
        listener = self._listener
        assert listener is not None
        self._loop.remove_reader(listener)
        self._resume = self._loop.call_later(
            ACCEPT_PAUSE_S, self._loop.add_reader, listener, self._accept_pending_connections
        )

    def _admit_connection(self, peer: socket) -> None:
        try:
            origin = self._origin_of(peer)
            peer.settimeout(0)
            if peer.family != AF_UNIX:
                peer.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
                peer.setsockopt(IPPROTO_TCP, TCP_USER_TIMEOUT, SEND_STALL_MS)
        except OSError:  # the client already disconnected
            peer.close()
            return
        group = get_rate_limit_key_for_address(origin)
        rejection = self._check_new_connection_limits(group)
        if rejection:
            peer.close()
            self._count_and_log_throttled_client(group, rejection)
            return
        slot = _ConnectionSlot(group, boottime_ms() + FIRST_REQUEST_GRACE_MS)
        self._quota.add(group, slot)
        self._empty.clear()
        slot.handshake = self._loop.create_task(self._establish_connection(slot, peer, origin))
        self._handshakes.add(slot.handshake)
        slot.handshake.add_done_callback(self._handshakes.discard)

    def _check_new_connection_limits(self, group: str) -> str:
        """Check the limits for a new connection, evicting another one if needed.

        Return the reason for rejecting it, or "" to accept it.
        """
        authenticated = self._authenticated.count_connections_in_group(group)
        if not self._quota.is_below_quota(group, authenticated):
            return "too many connections"
        now_ms = boottime_ms()
        limits = self.limits
        if self._connection_rate.take_token_or_get_wait_ms(
            group, now_ms, limits.arrivals_burst, limits.arrivals_every_ms
        ):
            return "connection rate limit exceeded"
        if not self._quota.is_full:
            return ""
        can_evict = len(self._evicted) < EVICTED_MAX
        victim = self._quota.choose_connection_to_evict(group, now_ms) if can_evict else None
        if victim is None:
            return "server connection limit reached"
        self._quota.remove(victim.group, victim)
        self._evicted.add(victim)
        victim.evict()
        self._log_rejection(
            self._throttled_log,
            EventName.AUTH_THROTTLED,
            victim.group,
            "evicted to admit another client",
        )
        return ""

    async def _establish_connection(
        self, slot: _ConnectionSlot, peer: socket, origin: ConnectionOrigin
    ) -> None:
        if slot.is_evicted:
            peer.close()
            self._release_connection_slot(slot)
            return
        context = self._context
        timeouts = (self.limits.handshake_s, TLS_SHUTDOWN_S) if context else (None, None)
        connection = slot.connection = Connection(
            self._server,
            origin,
            self.limits,
            lambda: self._release_connection_slot(slot),
            self._check_rate_limit,
        )
        try:
            transport, _ = await self._loop.connect_accepted_socket(
                lambda: connection,
                peer,
                ssl=context,
                ssl_handshake_timeout=timeouts[0],
                ssl_shutdown_timeout=timeouts[1],
            )
        except asyncio.CancelledError:
            self._release_connection_slot(slot)
            raise
        except (OSError, ssl.CertificateError) as error:
            self._release_connection_slot(slot)
            group = slot.group
            reason = _get_handshake_error_name(error)
            self._meter.count_handshake_failure(reason)
            # Resets are counted but not logged. Most are port checks, such as by `certmesh up`.
            if not isinstance(error, ConnectionResetError):
                self._log_rejection(
                    self._handshake_log, EventName.TLS_HANDSHAKE_FAILED, group, reason
                )
        else:
            if self.limits.authenticated and connection.is_established and not slot.is_evicted:
                self._count_as_authenticated(slot, transport)

    def _count_as_authenticated(
        self, slot: _ConnectionSlot, transport: asyncio.BaseTransport
    ) -> None:
        """Move a connection with a verified certificate out of the quota that strangers share."""
        certificate = transport.get_extra_info("peercert")
        if certificate and self._authenticated.try_add(
            slot.group, certificate["serialNumber"], slot
        ):
            self._quota.remove(slot.group, slot)

    def _check_rate_limit(self, origin: ConnectionOrigin) -> None:
        """Apply the per-source request rate limit.

        Raises:
            HTTPError: The limit is exceeded. The connection is closed, because each pipelined
                request would otherwise need its own error response.
        """
        group = get_rate_limit_key_for_address(origin)
        burst = self.limits.requests_burst
        every_ms = self.limits.requests_every_ms
        wait_ms = self._request_rate.take_token_or_get_wait_ms(
            group, boottime_ms(), burst, every_ms
        )
        if not wait_ms:
            return
        self._count_and_log_throttled_client(group, "request rate limit exceeded")
        http_error = to_http_error(
            ThrottledError(
                "too many requests from this address",
                hint=f"send at most {1000 / every_ms:g} requests per second on average",
                retry_after_ms=wait_ms,
            )
        )
        http_error.close = True
        raise http_error

    def _release_connection_slot(self, slot: _ConnectionSlot) -> None:
        self._evicted.discard(slot)
        self._quota.remove(slot.group, slot)
        self._authenticated.remove(slot)
        if not self.connection_count:
            self._empty.set()

    def _count_and_log_throttled_client(self, group: str, reason: str) -> None:
        self._meter.count_throttled_client()
        self._log_rejection(self._throttled_log, EventName.AUTH_THROTTLED, group, reason)

    def _log_rejection(
        self, throttle: RejectionLogThrottle, event: EventName, source: str, reason: str
    ) -> None:
        summary = throttle.count_rejection_and_get_log_entry(source, boottime_ms())
        if summary is not None:
            log(
                event, listener=self.name, source=summary.source, reason=reason, count=summary.times
            )


class _ConnectionSlot:
    """Tracks one accepted connection, starting before its handshake."""

    def __init__(self, group: str, due_ms: int) -> None:
        self.group = group
        self._due_ms = due_ms
        self.connection: Connection | None = None
        self.handshake: asyncio.Task[None] | None = None
        self.is_evicted = False

    @property
    def is_handshaking(self) -> bool:
        return self.connection is None or not self.connection.is_established

    @property
    def is_idle(self) -> bool:
        return self.connection is not None and self.connection.is_idle

    def is_overdue(self, now_ms: int) -> bool:
        return now_ms >= self._due_ms and not (self.connection and self.connection.has_sent_request)

    def evict(self) -> None:
        """Close the connection immediately.

        If it was accepted and evicted within one wakeup, its handshake task has not started.
        Canceling that task would leak the socket, so the task sees the flag and closes it instead.
        """
        self.is_evicted = True
        if self.connection is None:
            return
        if self.connection.is_established:
            self.connection.abort()
        elif self.handshake is not None:
            self.handshake.cancel()


def _get_handshake_error_name(error: Exception) -> str:
    """Return OpenSSL's constant for a handshake error. It never contains client input."""
    if isinstance(error, ssl.SSLError):
        return (error.reason or "tls").lower()
    return type(error).__name__

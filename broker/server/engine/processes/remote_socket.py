"""The broker's CURVE listener for remote renewal workers, with ZAP handled in the main loop.

It is isolated from the local sockets: it has its own context and I/O thread and is read last. If it
cannot open (port in use, damaged key), local requests are unaffected. A flood of connections or
requests closes this port temporarily instead of crashing the broker.
"""

import contextlib
import ipaddress
from collections import deque
from collections.abc import Container, Iterator
from typing import Any

import zmq

from broker.common.clock import boottime_ms
from broker.common.errors import MeshError, SettingsError, UnavailableError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.sockets import (
    bind_tcp,
    bind_zap_router,
    create_router_for_remote_workers,
    open_socket_event_monitor,
    parse_monitor_event,
)
from broker.common.runtime.zmq_curve_keys import load_server_key_pair
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.advertised_addresses import split_host_and_port
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.dispatch import IncomingMessage
from broker.server.engine.processes.logic import remote
from broker.server.engine.processes.remote import unregister_revoked_workers
from broker.server.engine.processes.state import ProcessRegistry

PlainSocket = zmq.Socket[bytes]
OPEN_EVERY_MS = 1_000
FLOOD_BACKOFF_MS = 5_000
"""How long the port stays closed after a flood; exceeds the handshake timeout."""
ZAP_REQUESTS_MAX = 32
DENIAL_LOG_INTERVAL_MS = 10_000
CONNECTIONS_MAX = 512
"""Limit on open connections, authenticated or not. libzmq aborts when descriptors run out."""
BACKLOG_MAX = 4 * CONNECTIONS_MAX
"""Limit on requests that wait for the broker. A worker waits for replies, so it has only a few."""
BACKLOG_BYTES_MAX = 16 * 1024 * 1024
MONITOR_EVENTS_MAX = 1_000
ALL_INTERFACES = "0.0.0.0"  # noqa: S104 (an empty host means all interfaces)
USER_ID = "User-Id"
_ACCEPTED = zmq.Event.ACCEPTED
_DISCONNECTED = zmq.Event.DISCONNECTED


@contextlib.contextmanager
def open_remote_worker_listener(
    processes: ProcessRegistry,
) -> Iterator[RemoteWorkerListener | None]:
    """Yield the listener for `[listen] workers`, or None if it is not configured."""
    if not processes.settings.listen.workers:
        yield None
        return
    listener = RemoteWorkerListener(processes)
    try:
        yield listener
    finally:
        listener.close()


class RemoteWorkerListener:
    """Owns the sockets of the remote worker port. `tick` retries until the port is open."""

    def __init__(self, processes: ProcessRegistry) -> None:
        self._processes = processes
        self._context: zmq.Context[PlainSocket] = zmq.Context()
        self._zap = bind_zap_router(self._context)
        self._router: PlainSocket | None = None
        self._monitor: PlainSocket | None = None
        self._open_at = Millis(0)
        self._check_grants_at = Millis(0)
        self._connections = 0
        self._backlog: deque[IncomingMessage] = deque()
        self._backlog_bytes = 0

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlog)

    @property
    def sockets(self) -> tuple[PlainSocket, ...]:
        """The sockets to poll. They change, so read this before every poll."""
        return tuple(
            socket for socket in (self._zap, self._monitor, self._router) if socket is not None
        )

    @property
    def listener_state(self) -> remote.RemoteListenerState:
        """The listener state shared with the rest of the broker."""
        return self._processes.remote_port

    def tick(self, batch: Batch, now_ms: Millis) -> None:
        """Open the port when due, and unregister workers whose grant was revoked."""
        if self._router is None and now_ms >= self._open_at:
            self._open_at = Millis(now_ms + OPEN_EVERY_MS)
            self._try_to_open_port()
        if now_ms >= self._check_grants_at:
            self._check_grants_at = Millis(now_ms + OPEN_EVERY_MS)
            unregister_revoked_workers(self._processes, batch)

    def handle_auth_requests(self, ready: Container[object]) -> None:
        """Answer pending ZAP authentication requests, up to a limit per batch."""
        self._enforce_connection_limit()
        if self._zap not in ready:
            return
        for _ in range(ZAP_REQUESTS_MAX):
            try:
                envelope, _, *frames = self._zap.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            except ValueError:
                continue  # no envelope, so there is no way to reply
            with contextlib.suppress(zmq.ZMQError):  # the requester has disconnected
                self._zap.send_multipart(
                    [envelope, b"", *self._handle_zap_request(frames)], zmq.NOBLOCK
                )

    def fill_backlog(self, ready: Container[object]) -> None:
        """Empty libzmq's queue, which has no limit, and close the port if too much is waiting."""
        router = self._router
        while router is not None and router in ready:
            try:
                route, *frames = router.recv_multipart(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return
            try:
                key: Any = (frames[-1] if frames else route).get(USER_ID)
            except zmq.ZMQError:
                continue  # no authenticated key: drop it, although ZAP should prevent this
            body = [frame.bytes for frame in frames]
            self._backlog.append(IncomingMessage(router, route.bytes, body, str(key)))
            self._backlog_bytes += sum(map(len, body))
            if len(self._backlog) > BACKLOG_MAX or self._backlog_bytes > BACKLOG_BYTES_MAX:
                self._close_after_flood(
                    f"too many waiting requests, the last from worker key {str(key)[:16]}",
                    Sentence(
                        t"stop that worker or revoke its key: {Command('certmesh worker list')}"
                    ),
                )
                return

    def receive(self) -> IncomingMessage | None:
        """Return the next message with its authenticated key, or None if none is pending."""
        if not self._backlog:
            return None
        message = self._backlog.popleft()
        self._backlog_bytes -= sum(map(len, message.frames))
        return message

    def close(self) -> None:
        """Close all sockets and the ZeroMQ context."""
        self._close_port()
        self._zap.close(linger=0)
        self._context.term()

    def _try_to_open_port(self) -> None:
        previous_error = self.listener_state.error
        try:
            self._open_port()
        except MeshError as error:
            self.listener_state.error = f"{error.detail}: {error.hint}"
            if self.listener_state.error != previous_error:
                log(EventName.LISTENER_DELAYED, reason=error.detail, hint=error.hint)
        else:
            self.listener_state.error = ""
            log(EventName.LISTENER_OPENED, listener="workers", address=self.listener_state.listen)

    def _open_port(self) -> None:
        host, port = _parse_listen_address(self._processes.settings.listen.workers)
        pair = load_server_key_pair(self._processes.paths)
        router = create_router_for_remote_workers(self._context, pair, remote.DOMAIN)
        monitor_socket = open_socket_event_monitor(self._context, router, _ACCEPTED | _DISCONNECTED)
        try:
            bound = bind_tcp(router, host, port)
        except zmq.ZMQError as error:
            _close_sockets(router, monitor_socket)
            raise UnavailableError(
                f"cannot listen on {self._processes.settings.listen.workers}: {error.strerror}",
                hint="stop the process that uses this port, or change workers under [listen]",
            ) from None
        self._router = router
        self._monitor = monitor_socket
        self._connections = 0
        self.listener_state.listen = f"[{host}]:{bound}" if ":" in host else f"{host}:{bound}"
        self.listener_state.port = bound
        self.listener_state.server_key = pair.public

    def _close_port(self) -> None:
        if self._router is not None and self._monitor is not None:
            _close_sockets(self._router, self._monitor)
        self._router = self._monitor = None
        self._backlog.clear()
        self._backlog_bytes = 0
        self.listener_state.listen = ""
        self.listener_state.port = 0

    def _enforce_connection_limit(self) -> None:
        monitor_socket = self._monitor
        if monitor_socket is None:
            return
        for _ in range(MONITOR_EVENTS_MAX):
            try:
                event = parse_monitor_event(monitor_socket.recv_multipart(zmq.NOBLOCK))
            except zmq.Again:
                break
            self._connections += 1 if event == _ACCEPTED else -1
        if self._connections > CONNECTIONS_MAX:
            self._close_after_flood(
                f"more than {CONNECTIONS_MAX} concurrent connections",
                "check which hosts connect to this port, and restrict it with a firewall",
            )

    def _close_after_flood(self, reason: str, hint: Wording) -> None:
        self._close_port()
        self._open_at = Millis(boottime_ms() + FLOOD_BACKOFF_MS)
        self.listener_state.error = reason
        log(EventName.LISTENER_DELAYED, reason=reason, hint=str(hint))

    def _handle_zap_request(self, frames: list[bytes]) -> list[bytes]:
        try:
            request = remote.parse_zap_request(frames)
        except remote.MalformedZAPRequestError as error:
            return remote.build_zap_malformed_request_reply(error)
        try:
            grant = self._processes.grant_of(request.public_key)
        except MeshError:
            return remote.build_zap_temporary_error_reply(request)
        if grant is None:
            self._log_unauthorized_key(request)
        return remote.build_zap_reply(request, granted=grant is not None)

    def _log_unauthorized_key(self, request: remote.ZAPRequest) -> None:
        """Log an unauthorized key.

        One rate limit covers all keys, since anyone can generate more.
        """
        if self._processes.core.error_throttle.allow(
            ("remote listener",), boottime_ms(), DENIAL_LOG_INTERVAL_MS
        ):
            key = request.public_key[:16]
            log(EventName.WORKER_REFUSED, address=request.address, key=key, reason="no grant")


def _close_sockets(router: PlainSocket, monitor_socket: PlainSocket) -> None:
    router.disable_monitor()
    monitor_socket.close(linger=0)
    router.close()


def _parse_listen_address(setting: str) -> tuple[str, int]:
    """Parse `[listen] workers`. Host names are rejected, since DNS could block the main loop."""
    host, port = split_host_and_port(setting)
    host = ALL_INTERFACES if host in {"", "*"} else host
    try:
        ipaddress.ip_address(host)
    except ValueError:
        raise SettingsError(
            f"listen.workers = {setting!r} does not contain an IP address",
            hint='use an IP address and a port, such as "0.0.0.0:7645"',
        ) from None
    return host, port

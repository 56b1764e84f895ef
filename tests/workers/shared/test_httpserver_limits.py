"""Tests for the HTTP server's rate limits, connection quotas, size limits and timeouts."""

import contextlib
import logging
import socket
import ssl
from collections.abc import Callable, Iterator
from http.client import HTTPException

import pytest
from aiohttp import web
from msgspec.structs import replace

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.ids import Service
from tests.support.polling import FOREVER_S, assert_stays_true, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.gateway_harness import GatewayHarness
from tests.support.workers.server_harness import EventLoopThread, HTTPTestClient
from tests.support.workers.tls_server_test_ca import SERVER_NAME
from workers.shared.httpserver.connection import Connection, ConnectionOrigin
from workers.shared.httpserver.dispatch import RequestDispatcher
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.lifecycle import LOG_INTERVAL_MS, LogRateLimitFilter
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import open_tcp_listener
from workers.shared.httpserver.routes import Caller, RouteTable
from workers.shared.httpserver.server import EVICTED_MAX, HTTPServer

LIMITS = HTTPServerLimits(per_source=4, connections=6, header_s=FOREVER_S, keepalive_s=FOREVER_S)


def make_anonymous_caller(connection: Connection) -> Caller:
    """Return an unauthenticated `Caller` for the connection."""
    return Caller(source=connection.origin.source)


class HealthCheckTestServer:
    """A plain HTTP server on 127.0.0.1 that serves `/healthz` and fakes client addresses.

    Each new connection takes its address from `sources`, or from `source` if that list is empty.
    """

    def __init__(self, house: EventLoopThread, limits: HTTPServerLimits) -> None:
        self.source = "192.0.2.1"
        self.sources: list[str] = []
        self.do = house.call_on_loop
        assert house.link is not None
        self._listener = open_tcp_listener("127.0.0.1:0", 64)
        self.address = self._listener.getsockname()
        dispatcher = RequestDispatcher(
            self._build_routes(), house.link, make_anonymous_caller, limits
        )
        self.http_server = house.call_on_loop(
            lambda: HTTPServer("test", dispatcher.handle_request, limits, self._next_client_origin)
        )
        house.closing.append(self.http_server.close)
        house.call_on_loop(lambda: self.http_server.open(self._listener, None))

    def _build_routes(self) -> RouteTable:
        return RouteTable(HealthHandler().routes())

    def _next_client_origin(self, _peer: socket.socket) -> ConnectionOrigin:
        return ConnectionOrigin(self.sources.pop(0) if self.sources else self.source)

    @contextlib.contextmanager
    def connect(self, source: str = "") -> Iterator[HTTPTestClient]:
        """Open a client connection that appears to come from `source`."""
        self.source = source or self.source
        with (
            socket.create_connection(self.address, timeout=10) as sock,
            HTTPTestClient(sock) as client,
        ):
            yield client

    def open_idle_connections(self, source: str, count: int) -> list[socket.socket]:
        """Open idle connections from `source`."""
        self.source = source
        before = self.http_server.connection_count
        socks = [socket.create_connection(self.address, timeout=10) for _ in range(count)]
        eventually(lambda: self.http_server.connection_count == before + count)
        return socks


ServerFactory = Callable[..., HealthCheckTestServer]


@pytest.fixture
def make_server(paths: Paths) -> Iterator[ServerFactory]:
    """A factory for `HealthCheckTestServer` whose keyword arguments override `LIMITS`."""
    with EventLoopThread(paths, Service.GATEWAY) as house:
        yield lambda **differing: HealthCheckTestServer(house, replace(LIMITS, **differing))


def shutdown_without_close_notify(sock: ssl.SSLSocket) -> None:
    """Half-close the TCP connection without a TLS close_notify.

    The server may already have closed it.
    """
    with contextlib.suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_WR)


def find_log_entries_with_reason(caplog: pytest.LogCaptureFixture, reason: str) -> list[object]:
    """Return the log entries whose `reason` field equals `reason`."""
    lines = [record.msg for record in caplog.records if isinstance(record.msg, dict)]
    return [line for line in lines if line.get("reason") == reason]


def test_full_server_evicts_from_largest_source_to_admit_a_new_one(
    make_server: ServerFactory,
) -> None:
    """One source cannot lock out another."""
    server = make_server()
    idle = server.open_idle_connections("192.0.2.7", 4) + server.open_idle_connections(
        "192.0.2.8", 2
    )
    with server.connect("192.0.2.9") as client:
        assert client.ask("GET", "/healthz").status == 200
    assert idle[0].recv(1) == b""
    assert server.http_server.connection_count <= 6
    for sock in idle:
        sock.close()
    eventually(lambda: server.http_server.connection_count == 0)


@pytest.mark.long
def test_idle_connections_from_many_addresses_do_not_lock_out_clients(
    make_server: ServerFactory,
) -> None:
    """An attacker on the LAN can use any number of addresses."""
    server = make_server()
    with server.connect("192.0.2.1") as member:
        assert member.ask("GET", "/healthz").status == 200
        idle = [
            sock
            for number in range(5)
            for sock in server.open_idle_connections(f"192.0.2.{number + 10}", 1)
        ]

        def is_new_client_served() -> bool:
            with (
                server.connect("192.0.2.99") as client,
                contextlib.suppress(OSError, HTTPException),
            ):
                return client.ask("GET", "/healthz").status == 200
            return False

        assert eventually(is_new_client_served)
        assert member.ask("GET", "/healthz").status == 200
    for sock in idle:
        sock.close()


def test_connection_evicted_right_after_accept_is_closed_and_uncounted(
    make_server: ServerFactory,
) -> None:
    """A leak here would eventually stop a full server from admitting anyone."""
    server = make_server(connections=2)

    def open_three_connections() -> list[socket.socket]:
        """Connect from the event loop's thread, so that it accepts all three in one batch."""
        return [socket.create_connection(server.address, timeout=10) for _ in range(3)]

    for _ in range(EVICTED_MAX + 1):
        server.sources = ["192.0.2.7", "192.0.2.7", "192.0.2.9"]
        first, second, third = server.do(open_three_connections)
        third.sendall(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n")
        assert third.recv(12) == b"HTTP/1.1 200"
        assert first.recv(1) == b""
        for sock in (first, second, third):
            sock.close()
        eventually(lambda: server.http_server.connection_count == 0)


def test_connections_over_the_rate_limit_are_closed_and_logged_once(
    make_server: ServerFactory, caplog: pytest.LogCaptureFixture
) -> None:
    """Unauthenticated clients can make the server pay for handshakes."""
    server = make_server(arrivals_burst=3, arrivals_every_ms=100_000)
    for _ in range(3):
        with server.connect() as client:
            assert client.ask("GET", "/healthz").status == 200
    for _ in range(20):
        with server.connect() as client, pytest.raises((OSError, HTTPException)):
            client.ask("GET", "/healthz")
    with server.connect("192.0.2.2") as client:
        assert client.ask("GET", "/healthz").status == 200
    assert len(find_log_entries_with_reason(caplog, "connection rate limit exceeded")) == 1


def test_requests_over_the_rate_limit_get_429_with_retry_after(make_server: ServerFactory) -> None:
    """Other sources are not throttled."""
    server = make_server(requests_burst=2, requests_every_ms=100_000)
    with server.connect() as client:
        assert [client.ask("GET", "/healthz").status for _ in range(2)] == [200, 200]
        refused = client.ask("GET", "/healthz")
        assert (refused.status, refused.json["code"]) == (429, "throttled")
        assert 1 <= int(refused.headers["Retry-After"]) <= 100
        assert refused.json["hint"]
        assert refused.headers["Connection"] == "close"
    with server.connect("192.0.2.2") as client:
        assert client.ask("GET", "/healthz").status == 200


def test_total_header_size_is_limited_across_many_small_headers(make_server: ServerFactory) -> None:
    """The limit applies whether the headers arrive at once or slowly."""
    server = make_server()
    lines = {f"X-{number}": "x" * 4000 for number in range(12)}
    with server.connect() as client:
        answer = client.ask("GET", "/healthz", headers=lines)
    assert (answer.status, answer.json["code"]) == (431, "oversized")
    with server.connect() as client:
        client.wire.sendall(b"GET /healthz HTTP/1.1\r\nHost: a\r\n")
        with contextlib.suppress(ConnectionError):
            for number in range(60):
                client.wire.sendall(f"X-{number}: {'x' * 4000}\r\n".encode())
                assert_stays_true(lambda: True, 0.01)
            assert client.wire.recv(1) == b""
        eventually(lambda: server.http_server.connection_count == 0)


@pytest.mark.long
def test_connection_is_closed_if_the_client_never_reads_the_response(paths: Paths) -> None:
    """Such a client must not hold memory and a connection slot."""

    async def send_large_response(_request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(body=b"x" * 16_000_000)

    limits = replace(LIMITS, answer_s=0.2)
    with EventLoopThread(paths, Service.GATEWAY) as house:
        listener = open_tcp_listener("127.0.0.1:0", 16)
        server = house.call_on_loop(lambda: HTTPServer("test", send_large_response, limits))
        house.closing.append(server.close)
        house.call_on_loop(lambda: server.open(listener, None))
        with socket.create_connection(listener.getsockname()) as sock:
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            sock.settimeout(10)
            assert sock.recv(1, socket.MSG_PEEK)  # the response has begun
            eventually(lambda: server.connection_count == 0)


@pytest.mark.long
def test_pipelined_requests_get_tcp_backpressure(make_server: ServerFactory) -> None:
    """Unanswered requests must not pile up in the server's memory."""
    server = make_server()
    with server.connect() as client:
        client.wire.settimeout(1)
        request = b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n"
        sent = 0
        with contextlib.suppress(TimeoutError):
            while sent < 200_000_000:
                sent += client.wire.send(request * 1000)
        assert sent < 50_000_000
        with server.connect("192.0.2.2") as other:
            assert other.ask("GET", "/healthz").status == 200


def test_pipelined_requests_over_the_rate_limit_get_a_single_429(
    make_server: ServerFactory,
) -> None:
    """The remaining pipelined requests cost the server nothing."""
    server = make_server(requests_burst=2, requests_every_ms=100_000)
    with server.connect() as client:
        client.wire.sendall(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n" * 1000)
        raw = b""
        with contextlib.suppress(OSError):
            while piece := client.wire.recv(65_536):
                raw += piece
    assert raw.count(b"HTTP/1.1 200") == 2
    assert raw.count(b"HTTP/1.1 429") == 1


def test_half_closed_tls_client_that_never_reads_is_disconnected(
    paths: Paths, settings: Settings
) -> None:
    """Without our own timeout, asyncio would keep the connection open forever."""
    limits = HTTPServerLimits(
        close_timeout_s=0.3, answer_s=0.3, requests_burst=40, requests_every_ms=100
    )
    with StubBroker(paths, {}) as broker, EventLoopThread(paths, Service.GATEWAY) as house:
        harness = GatewayHarness(paths, settings, house, broker, limits)
        harness.open()
        address = ("127.0.0.1", harness.enroll_port)
        for _ in range(5):
            with (
                socket.create_connection(address, timeout=10) as bare,
                harness.make_anonymous_tls_context().wrap_socket(
                    bare, server_hostname=SERVER_NAME
                ) as sock,
            ):
                sock.settimeout(0.5)
                with contextlib.suppress(OSError):
                    for _ in range(200):
                        sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n" * 100)
                shutdown_without_close_notify(sock)
                eventually(lambda: harness.gateway.enroll.connection_count == 0)


SMUGGLED = b"GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"
AMBIGUOUS_REQUESTS = {
    "both lengths": b"POST /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n" + SMUGGLED,
    "two lengths": b"POST /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n"
    b"Content-Length: 36\r\n\r\n" + SMUGGLED,
    "a signed length": b"POST /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: +0\r\n\r\n"
    + SMUGGLED,
    "an unknown coding": b"POST /healthz HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: xchunked\r\n\r\n"
    + SMUGGLED,
    "a space before the colon": b"POST /healthz HTTP/1.1\r\nHost: a\r\nContent-Length : 36\r\n\r\n"
    + SMUGGLED,
    "a folded header": b"POST /healthz HTTP/1.1\r\nHost: a\r\nX: y\r\n Content-Length: 36\r\n\r\n"
    + SMUGGLED,
    "a chunk size that is none": b"POST /healthz HTTP/1.1\r\nHost: a\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n-1\r\n" + SMUGGLED,
    "bare line feeds": b"GET /healthz HTTP/1.1\nHost: a\n\n" + SMUGGLED,
    "http/2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + SMUGGLED,
    "an upgrade": b"GET /none HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: h2c\r\n"
    b"Content-Length: 36\r\n\r\n" + SMUGGLED,
}


@pytest.mark.parametrize("shape", list(AMBIGUOUS_REQUESTS))
def test_ambiguous_request_is_rejected_and_smuggled_request_is_not_served(
    make_server: ServerFactory, shape: str
) -> None:
    """Covers request smuggling."""
    server = make_server()
    with server.connect() as client:
        client.wire.sendall(AMBIGUOUS_REQUESTS[shape])
        client.wire.shutdown(socket.SHUT_WR)
        raw = b""
        with contextlib.suppress(OSError):
            while piece := client.wire.recv(65_536):
                raw += piece
    statuses = [int(line.split()[1]) for line in raw.split(b"\r\n") if line.startswith(b"HTTP/1.1")]
    assert len(statuses) <= 1, raw
    assert all(400 <= status < 500 for status in statuses), raw
    with server.connect("192.0.2.2") as client:
        assert client.ask("GET", "/healthz").status == 200


def test_rate_limit_filter_drops_repeated_messages_but_keeps_tracebacks() -> None:
    now_ms = [0]
    once = LogRateLimitFilter(lambda: now_ms[0])

    def make_log_record(text: str, **more: object) -> logging.LogRecord:
        return logging.makeLogRecord({"msg": text, **more})

    assert once.filter(make_log_record("SSL connection is closed"))
    assert not any(once.filter(make_log_record("SSL connection is closed")) for _ in range(1500))
    assert once.filter(make_log_record("something else"))
    now_ms[0] = LOG_INTERVAL_MS
    assert once.filter(make_log_record("SSL connection is closed"))
    assert all(
        once.filter(make_log_record("failed", exc_info=(None, None, None))) for _ in range(3)
    )

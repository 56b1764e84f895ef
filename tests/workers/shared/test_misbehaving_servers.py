"""Every outbound HTTP client against every kind of misbehaving server.

The server has a valid certificate and sends the bytes from a table. Each call must return within
its deadline with an expected error type, follow no redirect, and use little memory.
"""

import contextlib
import gzip
import socket
import ssl
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Self

import pytest
import requests

from broker.common.errors import MalformedMessageError, MeshError
from broker.common.runtime.paths import Paths
from broker.wire.hosts.roster import WhoAmIAnswer
from broker.wire.node import NodeEndpoint
from tests.support.polling import FOREVER_S, PATIENCE_S, eventually
from tests.support.workers.small_ca import DOMAIN, SmallCA
from tests.workers.shared.enrolled_home import install_certificate_and_membership
from workers.shared.peers import external_post
from workers.shared.peers.abortable_sockets import OpenSockets
from workers.shared.peers.external_post import post_to_external_server
from workers.shared.peers.session import PeerSession, fetch_unverified_root_certificate

TIMEOUT_S = 1.0
PEAK_BYTES_MAX = 50 << 20
DRIP_S = 0.05
OK = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
Send = Callable[[ssl.SSLSocket, threading.Event], None]


def send_and_close(*pieces: bytes) -> Send:
    """Return a server behavior that sends these bytes and closes the connection."""

    def send_all_pieces(wire: ssl.SSLSocket, _end: threading.Event) -> None:
        for piece in pieces:
            wire.sendall(piece)

    return send_all_pieces


def send_and_hang(*pieces: bytes) -> Send:
    """Return a server behavior that sends these bytes and keeps the connection open."""

    def send_pieces_then_block(wire: ssl.SSLSocket, end: threading.Event) -> None:
        send_and_close(*pieces)(wire, end)
        end.wait(FOREVER_S)

    return send_pieces_then_block


def send_slowly_forever(first: bytes, drop: bytes) -> Send:
    """Return a server behavior that sends `first`, then slowly repeats `drop` forever."""

    def trickle_bytes_until_stopped(wire: ssl.SSLSocket, end: threading.Event) -> None:
        wire.sendall(first)
        while not end.wait(DRIP_S):
            wire.sendall(drop)

    return trickle_bytes_until_stopped


def send_quickly_forever(first: bytes, bucket: bytes) -> Send:
    """Return a server behavior that sends `first`, then repeats `bucket` at full speed."""

    def flood_bytes_until_stopped(wire: ssl.SSLSocket, end: threading.Event) -> None:
        wire.sendall(first)
        while not end.is_set():
            wire.sendall(bucket)

    return flood_bytes_until_stopped


def send_and_reset(wire: ssl.SSLSocket, _end: threading.Event) -> None:
    """Send part of a response, then reset the connection."""
    wire.sendall(OK + b"Content-Length: 100\r\n\r\n{")
    wire.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    wire.shutdown = lambda _how: None  # type: ignore[assignment]  # a shutdown would send FIN, not RST


BOMB = gzip.compress(b" " * 1024 * 1024, 1) * 256
MODES: dict[str, Send] = {
    "hung": send_and_hang(),
    "closed at once": send_and_close(),
    "headers that drip": send_slowly_forever(b"HTTP/1.1 200 OK\r\n", b"X: y\r\n"),
    "headers without end": send_quickly_forever(
        b"HTTP/1.1 200 OK\r\n", b"X: " + b"y" * 60_000 + b"\r\n"
    ),
    "a body that drips": send_slowly_forever(OK + b"Content-Length: 100000\r\n\r\n", b" "),
    "a body without end": send_quickly_forever(OK + b"\r\n", b" " * 65_536),
    "chunks without end": send_quickly_forever(
        OK + b"Transfer-Encoding: chunked\r\n\r\n", b"8\r\n        \r\n"
    ),
    "a chunk of a gigabyte": send_quickly_forever(
        OK + b"Transfer-Encoding: chunked\r\n\r\n3fffffff\r\n", b" " * 65_536
    ),
    "a gigabyte promised": send_and_hang(OK + b"Content-Length: 1073741824\r\n\r\n{"),
    "a gigabyte sent": send_quickly_forever(
        OK + b"Content-Length: 1073741824\r\n\r\n", b" " * 65_536
    ),
    "a bomb": send_and_close(
        OK + b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(BOMB), BOMB
    ),
    "garbage for a status": send_and_close(b"\xff\xfe\x00 what\r\n\r\n"),
    "a negative length": send_and_close(OK + b"Content-Length: -1\r\n\r\n{}"),
    "a web page": send_and_close(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 6\r\n\r\n<html>"
    ),
    "another shape": send_and_close(OK + b'Content-Length: 12\r\n\r\n{"host": 17}'),
    "deep json": send_and_close(OK + b"Content-Length: 60000\r\n\r\n", b"[" * 60_000),
    "go on for ever": send_quickly_forever(b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
    "a reset in the middle": send_and_reset,
    "a shorter body than promised": send_and_close(OK + b"Content-Length: 100\r\n\r\n{"),
    "a server error in words": send_and_close(b"HTTP/1.1 500 Oh\r\nContent-Length: 4\r\n\r\nwhat"),
}


class MisbehavingTLSServer:
    """A TLS server with a valid certificate that answers with a given misbehavior."""

    def __init__(self, ca: SmallCA, home: Path, mode: Send) -> None:
        chain, key = ca.issue_server_chain_and_key("atlas", (f"atlas.{DOMAIN}", "127.0.0.1"))
        pair = home / "bad.pem"
        pair.write_bytes(chain + key)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(pair)
        self._mode = mode
        self._end = threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = int(self._listener.getsockname()[1])
        self._thread = threading.Thread(target=self._serve, name="bad", daemon=True)
        self.asked = 0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive()

    def _serve(self) -> None:
        while True:
            try:
                bare, _address = self._listener.accept()
            except OSError:
                return
            with bare, contextlib.suppress(OSError):
                bare.settimeout(10)
                with self._context.wrap_socket(bare, server_side=True) as wire:
                    wire.recv(65_536)
                    self.asked += 1
                    self._mode(wire, self._end)


Call = Callable[[Paths, SmallCA, NodeEndpoint], object]


def call_peer_whoami_over_mtls(paths: Paths, ca: SmallCA, endpoint: NodeEndpoint) -> object:
    """Call a peer over mutual TLS and decode its reply, as heartbeats and renewals do."""
    with PeerSession(
        paths, install_certificate_and_membership(paths, ca, endpoint), timeout_s=TIMEOUT_S
    ) as session:
        return session.call(endpoint, "GET", "/v1/whoami", None, WhoAmIAnswer)


def fetch_from_peer(paths: Paths, ca: SmallCA, endpoint: NodeEndpoint) -> object:
    """Fetch raw bytes from a peer, as roster sync does for bundles and journal pages."""
    with PeerSession(
        paths, install_certificate_and_membership(paths, ca, endpoint), timeout_s=TIMEOUT_S
    ) as session:
        return session.fetch(endpoint, "/v1/bundle")


def probe_untrusted_root(_paths: Paths, _ca: SmallCA, endpoint: NodeEndpoint) -> object:
    """Fetch the root certificate without verification, as the first step of a join does."""
    return fetch_unverified_root_certificate(f"https://127.0.0.1:{endpoint.enroll_port}", TIMEOUT_S)


def post_to_webhook(paths: Paths, ca: SmallCA, endpoint: NodeEndpoint) -> object:
    """Post to a webhook, aborting at the timeout as notifications and approvals do."""
    del paths
    context = ssl.create_default_context(cadata=ca.root_pem)
    url, sockets = f"https://127.0.0.1:{endpoint.enroll_port}/hook", OpenSockets()
    timer = threading.Timer(TIMEOUT_S, sockets.abort)
    timer.start()
    try:
        with contextlib.closing(external_post.open_session(context, url, sockets)) as session:
            return post_to_external_server(
                session, url, b"{}", {"Content-Type": "text/plain"}, TIMEOUT_S
            )
    finally:
        timer.cancel()


CALLS: tuple[Call, ...] = (
    call_peer_whoami_over_mtls,
    fetch_from_peer,
    probe_untrusted_root,
    post_to_webhook,
)
COMPLETE_RESPONSES = frozenset({"a web page", "another shape", "deep json", "a negative length"})
MAY_SUCCEED: dict[Call, frozenset[str]] = {
    # Small, complete responses are validated later: raw bytes by their signature, and a webhook
    # reply by its status. Truncated headers look like a complete response.
    fetch_from_peer: COMPLETE_RESPONSES,
    post_to_webhook: COMPLETE_RESPONSES
    | {"a server error in words", "headers that drip", "headers without end"},
}


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """The CA for both the mesh and the webhook server."""
    return SmallCA()


@pytest.fixture
def traced_memory() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.fixture
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timeout for tests in which the server's response must arrive."""
    monkeypatch.setitem(globals(), "TIMEOUT_S", 10)


@contextlib.contextmanager
def running_misbehaving_server(
    ca: SmallCA, home: Path, mode: Send
) -> Iterator[tuple[MisbehavingTLSServer, NodeEndpoint]]:
    """Run a `MisbehavingTLSServer` and yield it with its endpoint."""
    with MisbehavingTLSServer(ca, home, mode) as server:
        endpoint = NodeEndpoint(
            "atlas", ("127.0.0.1",), server.port, server.port, f"atlas.{DOMAIN}"
        )
        yield server, endpoint


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("mode", list(MODES))
@pytest.mark.long
@pytest.mark.timeout(60)
@pytest.mark.usefixtures("traced_memory")
def test_misbehaving_server_causes_known_error_in_bounded_time_and_memory(
    paths: Paths, ca: SmallCA, call: Call, mode: str
) -> None:
    """Worker loops handle only these error types."""
    may_succeed = mode in MAY_SUCCEED.get(call, ())
    error_types = (MeshError, requests.RequestException)

    def call_reaches_server() -> bool:
        with (
            running_misbehaving_server(ca, paths.home, MODES[mode]) as (server, endpoint),
            contextlib.suppress(*error_types) if may_succeed else pytest.raises(error_types),
        ):
            call(paths, ca, endpoint)
        return server.asked >= 1

    # A call that times out during the handshake has not met the misbehavior.
    eventually(call_reaches_server)
    assert 0 < tracemalloc.get_traced_memory()[1] < PEAK_BYTES_MAX


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.usefixtures("long_timeout")
def test_no_client_follows_redirects(paths: Paths, ca: SmallCA, call: Call) -> None:
    """A compromised node must not send this node's requests elsewhere."""
    with running_misbehaving_server(ca, paths.home, MODES["another shape"]) as (elsewhere, _):
        target = f"https://127.0.0.1:{elsewhere.port}/v1/whoami".encode()
        moved = b"HTTP/1.1 307 There\r\nLocation: " + target + b"\r\nContent-Length: 0\r\n\r\n"
        with (
            running_misbehaving_server(ca, paths.home, send_and_close(moved)) as (server, endpoint),
            contextlib.suppress(MeshError, requests.RequestException),
        ):
            call(paths, ca, endpoint)
        assert (server.asked, elsewhere.asked) == (1, 0)


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.usefixtures("long_timeout")
def test_compressed_response_is_rejected(paths: Paths, ca: SmallCA, call: Call) -> None:
    """The decompressed size of a response cannot be known in advance."""
    small = gzip.compress(b"{}")
    head = OK + b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(small)
    with (
        running_misbehaving_server(ca, paths.home, send_and_hang(head, small)) as (_, endpoint),
        pytest.raises(MalformedMessageError, match="compressed"),
    ):
        call(paths, ca, endpoint)

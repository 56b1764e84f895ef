"""A fake node that serves the HTTP API over real TLS on 127.0.0.1, answering from a table.

Example: `FakeNode(ca, {("GET", "/v1/mesh"): lambda request: MeshAnswer(...)})`. A handler returns a
struct (sent as JSON), bytes, a `CannedResponse`, or None to drop the connection. It may also raise
a `MeshError`, which is sent as a problem document. Every request is recorded with the client's
certificate.
"""

import http.server
import ssl
import tempfile
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from types import TracebackType
from typing import Any, Self, override

import msgspec

from broker.common.clock import wall_clock_s
from broker.common.errors import ErrorCode, MeshError
from broker.wire.command_spans import pack
from broker.wire.mesh_api import REPLY_JSON, ProblemDocument
from broker.wire.node import NodeEndpoint
from tests.support.polling import PATIENCE_S
from tests.support.workers.small_ca import DOMAIN, SmallCA, certificate_der_to_pem


@dataclass
class RecordedRequest:
    """An HTTP request that the fake server received."""

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes
    peer: bytes | None


@dataclass
class CannedResponse:
    """An HTTP response whose status, headers and body the test chooses."""

    body: bytes = b""
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)


Respond = Callable[[RecordedRequest], Any]
Table = dict[tuple[str, str], Respond]
_STATUS = {
    ErrorCode.BAD_CREDENTIAL: 401,
    ErrorCode.NOT_FOUND: 404,
    ErrorCode.INVITE_USED: 410,
    ErrorCode.INVITE_EXPIRED: 410,
    ErrorCode.CA_LOCKED: 503,
    ErrorCode.NOT_PRIMARY: 503,
}


class FakeNode:
    """An HTTPS server in a background thread. Set `ahead_s` to skew its Date header.

    Args:
        ca: The CA that signs the server's certificate.
        table: Handlers by method and path. The query string is ignored.
        host: The server's member name.
        mutual: Whether to require a client certificate that chains to `ca`'s root.
        primary: The primary to name in `not_primary` errors.
    """

    def __init__(
        self,
        ca: SmallCA,
        table: Table | None = None,
        *,
        host: str = "atlas",
        mutual: bool = False,
        primary: NodeEndpoint | None = None,
    ) -> None:
        self.ca = ca
        self.table: Table = dict(table or {})
        self.table.setdefault(("GET", "/v1/ca.pem"), lambda _: certificate_der_to_pem(ca.root))
        self.host = host
        self.received: list[RecordedRequest] = []
        self.handshakes = 0
        self.ahead_s = 0
        self.primary = primary
        self._context = _make_server_tls_context(ca, host, mutual=mutual)
        self._server = _FakeNodeServer(self)
        self._thread = threading.Thread(target=self._serve, name=f"fake-{host}", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._server.shutdown()
        self._thread.join(PATIENCE_S)
        self._server.server_close()

    @property
    def port(self) -> int:
        """The port that this fake node listens on."""
        return int(self._server.server_address[1])

    @property
    def url(self) -> str:
        """The server's base URL."""
        return f"https://127.0.0.1:{self.port}"

    def endpoint(self, *addresses: str) -> NodeEndpoint:
        """Return this node's endpoint, with the same port for enrollment and mesh traffic."""
        return NodeEndpoint(
            host=self.host,
            addresses=addresses or ("127.0.0.1",),
            enroll_port=self.port,
            mesh_port=self.port,
            server_name=f"{self.host}.{DOMAIN}",
        )

    def requests_for_path(self, path: str) -> list[RecordedRequest]:
        """Return the requests for one path."""
        return [
            request for request in list(self.received) if request.path.partition("?")[0] == path
        ]

    def wrap_in_tls(self, connection: Any) -> ssl.SSLSocket:
        """Wrap a connection in TLS, deferring the handshake to the connection's thread."""
        return self._context.wrap_socket(
            connection, server_side=True, do_handshake_on_connect=False
        )

    def answer(self, request: RecordedRequest) -> CannedResponse | None:
        """Return the response to a request, or None to drop the connection."""
        self.received.append(request)
        respond = self.table.get((request.method, request.path.partition("?")[0]))
        if respond is None:
            return CannedResponse(b"nothing here", 404)
        try:
            result = respond(request)
        except MeshError as error:
            return self._problem_response(error)
        if isinstance(result, msgspec.Struct):
            return CannedResponse(REPLY_JSON.encode(result))
        if isinstance(result, bytes):
            return CannedResponse(result)
        assert result is None or isinstance(result, CannedResponse)
        return result

    def _problem_response(self, error: MeshError) -> CannedResponse:
        status = _STATUS.get(error.code, 403)
        problem = ProblemDocument(
            type="about:blank",
            title=error.code.value,
            status=status,
            code=error.code.value,
            **pack(detail=error.marked_detail, hint=error.marked_hint),
            primary=self.primary if error.code is ErrorCode.NOT_PRIMARY else None,
        )
        headers = {"Content-Type": "application/problem+json"}
        if error.retry_after_ms:
            headers["Retry-After"] = str(error.retry_after_ms // 1000)
        return CannedResponse(msgspec.json.encode(problem), status, headers)

    def _serve(self) -> None:
        self._server.serve_forever(poll_interval=0.01)


class _FakeNodeServer(http.server.ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, node: FakeNode) -> None:
        self.node = node
        super().__init__(("127.0.0.1", 0), _RequestHandler)

    @override
    def handle_error(self, request: Any, client_address: Any) -> None:
        """Suppress errors, because tests cause failed handshakes on purpose."""

    @override
    def get_request(self) -> tuple[Any, Any]:
        connection, address = super().get_request()
        connection.settimeout(10)
        return self.node.wrap_in_tls(connection), address


class _RequestHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _FakeNodeServer

    @override
    def setup(self) -> None:
        self.request.do_handshake()
        self.server.node.handshakes += 1
        super().setup()

    def log_message(self, format: str, *args: Any) -> None:  # type: ignore[explicit-override]  # noqa: A002 (the parent's name)
        """Suppress request logging."""

    @override
    def date_time_string(self, timestamp: float | None = None) -> str:
        return super().date_time_string((timestamp or wall_clock_s()) + self.server.node.ahead_s)

    def do_HEAD(self) -> None:
        self.send_response(HTTPStatus.OK)  # the client only needs the Date header
        self.end_headers()

    def do_GET(self) -> None:
        self._record_and_respond()

    def do_POST(self) -> None:
        self._record_and_respond()

    def _record_and_respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        peer = self.request.getpeercert(binary_form=True)
        request = RecordedRequest(self.command, self.path, dict(self.headers.items()), body, peer)
        page = self.server.node.answer(request)
        if page is None:
            self.close_connection = True
            return
        self.send_response(page.status)
        for name, value in {"Content-Length": str(len(page.body)), **page.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(page.body)


def _make_server_tls_context(ca: SmallCA, host: str, *, mutual: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    fullchain, key = ca.issue_server_chain_and_key(host)
    with tempfile.TemporaryDirectory() as directory:
        cert_path, key_path = Path(directory, "cert.pem"), Path(directory, "key.pem")
        cert_path.write_bytes(fullchain)
        key_path.write_bytes(key)
        context.load_cert_chain(cert_path, key_path)
    if mutual:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=ca.root)
    return context

"""A keep-alive HTTP client for TCP, TLS and Unix sockets, with a selectable source address."""

import http.client
import json
import socket
import ssl
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self, override

from tests.support.workers.server_harness import HTTPResponse

LOOPBACK = "127.0.0.1"
TIMEOUT_S = 30.0


class HTTPClient(http.client.HTTPConnection):
    """An HTTP client for one listener.

    Args:
        dial: Opens a connection.
        headers: Headers to send with every request.
    """

    def __init__(
        self, dial: Callable[[], socket.socket], headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__("localhost", timeout=TIMEOUT_S)
        self._dial = dial
        self._headers = dict(headers or {})

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @override
    def connect(self) -> None:
        """Open a connection. Called again after the server has closed the previous one."""
        self.sock = self._dial()

    def ask(self, method: str, path: str, body: Any = None, **headers: str) -> HTTPResponse:
        """Send a request and return the response. The body of an event stream is not read."""
        raw = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        self.request(method, path, raw, {**self._headers, **headers})
        response = self.getresponse()
        if response.headers.get_content_type() == "text/event-stream":
            self.close()
            return HTTPResponse(response.status, dict(response.headers), b"")
        return HTTPResponse(response.status, dict(response.headers), response.read())


class ConnectionCache:
    """Caches the last caller's connection, because each caller sends many requests in a row."""

    def __init__(self) -> None:
        self._who: object = None
        self._client: HTTPClient | None = None

    def get(self, who: object, open_client: Callable[[], HTTPClient]) -> HTTPClient:
        """Return the cached connection if the caller is unchanged, or else open a new one."""
        if self._client is None or self._who != who:
            self.close()
            self._who, self._client = who, open_client()
        return self._client

    def close(self) -> None:
        """Close the cached connection."""
        if self._client is not None:
            self._client.close()
        self._client = None


def make_tcp_connector(port: int, source: str = LOOPBACK) -> Callable[[], socket.socket]:
    """Return a function that connects to a loopback port."""

    def connect() -> socket.socket:
        sock = socket.create_connection((LOOPBACK, port), TIMEOUT_S, (source, 0))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    return connect


def tls(
    port: int, context: ssl.SSLContext, name: str, source: str = LOOPBACK
) -> Callable[[], socket.socket]:
    """Return a function that connects to a loopback port with TLS."""
    plain = make_tcp_connector(port, source)
    return lambda: context.wrap_socket(plain(), server_hostname=name)


def make_unix_socket_connector(path: Path) -> Callable[[], socket.socket]:
    """Return a function that connects to a Unix socket."""

    def connect() -> socket.socket:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(TIMEOUT_S)
        sock.connect(str(path))
        return sock

    return connect

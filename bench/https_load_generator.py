"""A minimal HTTPS load generator: persistent connections with one request in flight each."""

import selectors
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

LAST_CHUNK = b"\r\n0\r\n\r\n"


@dataclass
class HTTPSClient:
    """One client's persistent TLS connection."""

    tls_socket: ssl.SSLSocket

    def send(self, path: str, body: bytes) -> None:
        """Send a JSON POST request."""
        head = f"POST {path} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
        self.tls_socket.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)

    def receive_response_body(self) -> bytes:
        """Return the response body, or raise `TypeError` unless the status is 200 or 201."""
        text = b""
        while b"\r\n\r\n" not in text:
            text += self._receive_next_chunk()
        head, _, body = text.partition(b"\r\n\r\n")
        if not head.startswith((b"HTTP/1.1 200", b"HTTP/1.1 201")):
            raise TypeError(f"request failed: {text[:400]!r}")
        if b"\r\ntransfer-encoding: chunked" in head.lower():
            while not body.endswith(LAST_CHUNK):
                body += self._receive_next_chunk()
            return b"".join(_decode_chunked_body(body))
        length = int(head.lower().partition(b"content-length:")[2].split()[0])
        while len(body) < length:
            body += self._receive_next_chunk()
        return body

    def _receive_next_chunk(self) -> bytes:
        data = self.tls_socket.recv(65_536)
        if not data:
            raise ConnectionError("the server closed the connection")
        return data


def _decode_chunked_body(body: bytes) -> Iterator[bytes]:
    while not body.startswith(b"0"):
        size, _, rest = body.partition(b"\r\n")
        length = int(size, 16)
        yield rest[:length]
        body = rest[length + 2 :]


def connect_https_client(
    port: int, context: ssl.SSLContext, name: str, source: str, address: str = "127.0.0.1"
) -> HTTPSClient:
    """Connect to a loopback port from the given source address."""
    plain = socket.create_connection((address, port), 10, (source, 0))
    return HTTPSClient(context.wrap_socket(plain, server_hostname=name))


def measure_requests_per_s(
    callers: Sequence[HTTPSClient], path: str, bodies: Sequence[Sequence[bytes]]
) -> float:
    """Return requests per second.

    Each client sends its next request as soon as it has a response.
    """
    began = time.perf_counter()
    with selectors.DefaultSelector() as waiting:
        for caller, (first, *more) in zip(callers, bodies, strict=True):
            caller.send(path, first)
            waiting.register(caller.tls_socket, selectors.EVENT_READ, (caller, iter(more)))
        while waiting.get_map():
            for key, _ in waiting.select():
                caller, rest = key.data
                caller.receive_response_body()
                body = next(rest, None)
                if body is None:
                    waiting.unregister(caller.tls_socket)
                else:
                    caller.send(path, body)
    return sum(map(len, bodies)) / (time.perf_counter() - began)

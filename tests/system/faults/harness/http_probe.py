"""Sends a single raw HTTP request to a node and classifies the response.

Unlike the product's clients, this does not convert a bad response into an error of its own: an HTML
page, an error without a code, or a hang counts as a failure of the node.
"""

import http.client
import socket
import ssl
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from broker.common.clock import boottime_ms
from broker.common.errors import ErrorCode
from broker.wire.mesh_api import ProblemDocument
from workers.shared.httpserver.problem import PROBLEM_TYPE

DEADLINE_S = 75.0
"""Client timeout; any slower response counts as a hang.

The slowest valid case is a server that hung before registering with a new broker, which is replaced
after a minute.
"""
CONNECT_S = 5.0
ANSWER_BYTES_MAX = 8 * 1024 * 1024
OK_STATUSES = range(200, 300)
EXCERPT_LENGTH_MAX = 160

Outcome = Literal["done", "refused", "unknown", "wrong"]


@dataclass(frozen=True, slots=True)
class HTTPTarget:
    """A request destination: a TCP address with an optional TLS context, or a Unix socket."""

    node: str
    address: tuple[str, int] = ("", 0)
    context: ssl.SSLContext | None = None
    server_name: str = ""
    path: Path | None = None

    def connect(self) -> socket.socket:
        """Open a connection, with TLS if configured; raises OSError."""
        if self.path is not None:
            plain = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            plain.settimeout(DEADLINE_S)
            try:
                plain.connect(str(self.path))
            except OSError:
                plain.close()
                raise
            return plain
        plain = socket.create_connection(self.address, timeout=CONNECT_S)
        plain.settimeout(DEADLINE_S)
        if self.context is None:
            return plain
        try:
            return self.context.wrap_socket(plain, server_hostname=self.server_name)
        except BaseException:
            plain.close()
            raise


@dataclass(frozen=True, slots=True)
class HTTPRequest:
    """An HTTP request; `headers` are added to the default ones."""

    method: str
    path: str
    body: msgspec.Struct | Mapping[str, object] | None = None
    headers: Mapping[str, str] | None = None


@dataclass(frozen=True, slots=True)
class RequestResult:
    """The classified result of one request.

    Attributes:
        outcome: `done` (success), `refused` (a well-formed error), `unknown` (connection lost) or
            `wrong` (a product failure).
        code: The error code, or empty.
        text: The response body on success, otherwise the reason for the failure.
        took_ms: Time from connecting to the last byte.
    """

    outcome: Outcome
    code: str
    text: bytes
    took_ms: int


def send_request(
    target: HTTPTarget, request: HTTPRequest, disconnect_after_s: float = 0.0
) -> RequestResult:
    """Send one request on a new connection and classify the result; never raises OSError.

    Args:
        target: The destination.
        request: The request to send.
        disconnect_after_s: If nonzero, disconnect after this many seconds without reading the
            response.
    """
    began_ms = boottime_ms()
    try:
        status, media, raw = _send_and_read_response(target, request, disconnect_after_s)
    except (OSError, http.client.HTTPException) as error:
        took_ms = boottime_ms() - began_ms
        why = f"{type(error).__name__}: {error}"[:EXCERPT_LENGTH_MAX].encode()
        if took_ms >= DEADLINE_S * 1000:
            return RequestResult("wrong", "", b"hung: " + why, took_ms)
        return RequestResult("unknown", "", why, took_ms)
    outcome, code, text = classify_response(status, media, raw)
    return RequestResult(outcome, code, text, boottime_ms() - began_ms)


def classify_response(status: int, media: str, raw: bytes) -> tuple[Outcome, str, bytes]:
    """Classify an HTTP response, returning its outcome, error code and text.

    A valid error is a problem document with a known code, a detail and a matching status. The code
    `internal` indicates a product bug.
    """
    if status in OK_STATUSES:
        return "done", "", raw
    try:
        problem = msgspec.json.decode(raw, type=ProblemDocument)
        code = ErrorCode(problem.code)
    except msgspec.MsgspecError, ValueError:
        return (
            "wrong",
            "",
            f"status {status} ({media}) with body {raw[:EXCERPT_LENGTH_MAX]!r}".encode(),
        )
    if media != PROBLEM_TYPE or problem.status != status or not problem.detail:
        return "wrong", code.value, f"status {status} ({media}) with {problem}".encode()
    if code is ErrorCode.INTERNAL:
        return "wrong", code.value, problem.detail.encode()
    return "refused", code.value, problem.detail.encode()


def _send_and_read_response(
    target: HTTPTarget, request: HTTPRequest, disconnect_after_s: float
) -> tuple[int, str, bytes]:
    connection = http.client.HTTPConnection(target.server_name or "localhost")
    body = b"" if request.body is None else msgspec.json.encode(request.body)
    headers = {"Accept": "application/json", **(request.headers or {})}
    if body:
        headers["Content-Type"] = "application/json"
    connection.sock = target.connect()
    try:
        connection.request(request.method, request.path, body=body or None, headers=headers)
        if disconnect_after_s:
            threading.Event().wait(disconnect_after_s)
            raise ConnectionError("simulated loss of the response")
        answer = connection.getresponse()
        raw = answer.read(ANSWER_BYTES_MAX)
        return answer.status, answer.headers.get_content_type(), raw
    finally:
        connection.close()

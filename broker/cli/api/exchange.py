"""One HTTP request to the admin API on a connected socket.

`http.client` imports `email` and `ssl`, which would add a fifth to the time of a command. Requests
use HTTP/1.0, so a response is never chunked and the connection is not reused.
"""

import re
import socket
from collections.abc import Mapping
from typing import NamedTuple

LINE_BYTES_MAX = 8192
HEADERS_MAX = 100
_TARGET = re.compile(r"/[!-~]*")
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([0-9]{3})[ \r\n]")


class InvalidHTTPError(Exception):
    """The request cannot be encoded, or the response is not complete and well-formed."""


class Response(NamedTuple):
    """An HTTP response. The names of its headers are in lowercase."""

    status: int
    headers: dict[str, str]
    body: bytes


def encode_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """Encode a request, with its header values in UTF-8."""
    lines = [f"{method} {target} HTTP/1.0", f"Content-Length: {len(body)}"]
    lines += (f"{name}: {value}" for name, value in headers.items())
    if not _TARGET.fullmatch(target) or any("\r" in line or "\n" in line for line in lines):
        raise InvalidHTTPError
    return "\r\n".join((*lines, "", "")).encode() + body


def read_response(connection: socket.socket, body_bytes_max: int) -> Response:
    """Read a response. A longer body is cut off one byte past the limit.

    Raises:
        ConnectionResetError: The server closed the connection before the response was complete.
    """
    with connection.makefile("rb") as stream:
        lines: list[bytes] = []
        while (line := stream.readline(LINE_BYTES_MAX)) not in {b"\r\n", b"\n"}:
            if not line:
                raise ConnectionResetError
            lines.append(line)
            if len(lines) > HEADERS_MAX or len(line) == LINE_BYTES_MAX:
                raise InvalidHTTPError
        status = _STATUS_LINE.match(lines[0]) if lines else None
        fields = (line.decode("latin-1").partition(":") for line in lines[1:])
        headers = {name.lower(): value.strip() for name, _, value in fields}
        length = headers.get("content-length", "")
        if status is None or not re.fullmatch(r"[0-9]{0,18}", length):
            raise InvalidHTTPError
        wanted = min(int(length or body_bytes_max + 1), body_bytes_max + 1)
        body = stream.read(wanted)
    if length and len(body) < wanted:
        raise ConnectionResetError
    return Response(int(status[1]), headers, body)

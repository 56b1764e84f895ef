"""Follow the journal through the admin API's server-sent event stream.

See WHATWG HTML 9.2.6, "Interpreting an event stream". The server uses only the `id` and `data`
fields, each on a single line.
"""

import http.client
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import override

import msgspec

from broker.cli.api.client import OK_STATUSES, build_error_from_response, connect_unix_socket
from broker.common.clock import boottime_ms
from broker.common.errors import MalformedMessageError, MeshError
from broker.wire.cluster.audit import AuditLogEntry

READ_TIMEOUT_S = 30.0
"""The server sends an event or a keep-alive at least every ten seconds."""
LINE_BYTES_MAX = 1024 * 1024


class UnixConnection(http.client.HTTPConnection):
    """HTTP over a Unix socket."""

    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost")
        self._path = path
        self._timeout_s = timeout_s

    @override
    def connect(self) -> None:
        """Connect to the Unix socket."""
        self.sock = connect_unix_socket(self._path, self._timeout_s)


def stream_new_journal_entries(
    path: Path, after: int, unreachable_error: MeshError, until_ms: int | None = None
) -> Iterator[AuditLogEntry]:
    """Yield new journal rows until the server closes the stream or `until_ms` is reached.

    Args:
        path: The admin API's Unix socket.
        after: The sequence number after which to start.
        unreachable_error: The error to raise if the node is unreachable or stops responding.
        until_ms: Optional deadline on the boot clock.
    """
    connection = UnixConnection(path, READ_TIMEOUT_S)
    try:
        connection.request("GET", f"/v1/events?after={after}")
        sock = connection.sock  # http.client drops this reference once the response begins
        response = connection.getresponse()
        if response.status not in OK_STATUSES:
            raise build_error_from_response(response.status, response.read(LINE_BYTES_MAX))
        while _limit_timeout_to_deadline(sock, until_ms) and (
            raw := response.readline(LINE_BYTES_MAX)
        ):
            if raw.startswith(b"data: "):
                yield _decode_event(raw[6:])
    except TimeoutError:
        if until_ms is None or boottime_ms() < until_ms:
            raise unreachable_error from None
    except OSError, http.client.HTTPException:
        raise unreachable_error from None
    finally:
        connection.close()


def _limit_timeout_to_deadline(sock: socket.socket, until_ms: int | None) -> bool:
    """Limit the socket's timeout to the time left. Return False if the deadline has passed."""
    if until_ms is None:
        return True
    remaining_s = (until_ms - boottime_ms()) / 1000
    if remaining_s > 0:
        sock.settimeout(min(READ_TIMEOUT_S, remaining_s))
    return remaining_s > 0


def _decode_event(raw: bytes) -> AuditLogEntry:
    try:
        return msgspec.json.decode(raw, type=AuditLogEntry)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedMessageError(
            f"cannot parse an event from the admin API: {error}",
            hint="restart the node: it may be running a different version than this command",
        ) from None

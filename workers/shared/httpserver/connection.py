"""One HTTP connection: its origin, its timeouts, and error responses as problem documents."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, override

import msgspec
from aiohttp import web
from aiohttp.http_exceptions import LineTooLong

from broker.common.errors import MalformedMessageError, OversizedMessageError, UnavailableError
from broker.wire.mesh_api import REPLY_JSON
from broker.wire.node import NodeEndpoint
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.problem import (
    PROBLEM_TYPE,
    HTTPError,
    build_problem_document,
    make_internal_server_error,
)

if TYPE_CHECKING:
    from broker.wire.hosts.roster import AuthenticatedPeer

BAD_REQUEST = 400
HEADERS_TOO_LARGE = 431
BUFFERED_BYTES = 65_536
"""asyncio's buffer limit for plain connections. Its default for TLS is half a megabyte more."""
TLS_CLOSE_TIMEOUT_S = 0.25
"""How long an idle peer gets to answer the TLS close_notify.

A peer that pools connections does not read it and would delay shutdown.
"""
FIRST_REQUEST_WAIT_S = 1.0
"""At shutdown, how long a new connection has to send its request."""
LINGER_S = 1.0
"""How long to keep reading a rejected body, so that a TCP reset does not discard the response."""

_log = logging.getLogger(__name__)


class ConnectionOrigin(msgspec.Struct, frozen=True):
    """The client of a connection. `uid` is set only for Unix sockets.

    `is_near` means that the client is on the same network as the address that it connected to.
    """

    source: str
    uid: int | None = None
    is_near: bool = False


class Connection(web.RequestHandler):
    """One HTTP connection.

    aiohttp limits the idle time between requests, but not the time to receive the request line and
    headers. This class adds a deadline from the first byte (or the accept) to the last header.
    """

    def __init__(
        self,
        server: web.Server,
        origin: ConnectionOrigin,
        limits: HTTPServerLimits,
        on_closed: Callable[[], None],
        check_rate_limit: Callable[[ConnectionOrigin], None] = lambda _origin: None,
    ) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=limits.keepalive_s,
            access_log=None,  # type: ignore[arg-type]  # None disables the access log
            max_line_size=limits.header_line_bytes,
            max_field_size=limits.header_line_bytes,
            max_headers=limits.header_count,
            lingering_time=LINGER_S,
            auto_decompress=False,  # a compressed body could expand past the size limit
        )
        self.origin = origin
        self.peer: AuthenticatedPeer | None = None
        self._limits = limits
        self._on_closed = on_closed
        self._check_rate_limit = check_rate_limit
        self._handling = False
        self.has_sent_request = False
        self._header_bytes = 0
        self._open_transport: asyncio.Transport | None = None
        self._close_timer: asyncio.TimerHandle | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._deferred: asyncio.Future[Any] | None = None
        self._is_closing = False

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the deadline for the first request's headers."""
        super().connection_made(transport)
        self._open_transport = self.transport
        _limit_transport_buffer_sizes(transport)
        if self._task_handler is not None:  # the task ends when the connection stops serving
            self._task_handler.add_done_callback(lambda _done: self._start_close_timer())
        self._start_header_timeout()

    @override
    def data_received(self, data: bytes) -> None:
        """Feed the parser. The first bytes of a request start its header deadline."""
        super().data_received(data)
        if not (self._handling or self._messages or self._deadline):
            self._start_header_timeout()
        if self._messages or self._waiter is None:
            # The headers are complete, or this is the rest of a rejected body.
            self._header_bytes = 0
            return
        self._header_bytes += len(data)
        if self._header_bytes > self._limits.header_bytes:  # and the headers are still incomplete
            self.abort()

    @override
    def connection_lost(self, exc: BaseException | None) -> None:
        """Cancel the timers and release the connection's slot."""
        self._open_transport = None
        if self._close_timer is not None:
            self._close_timer.cancel()
        self._cancel_header_timeout()
        self._cancel_long_poll()
        super().connection_lost(exc)
        self._on_closed()

    @property
    def is_established(self) -> bool:
        """Whether the handshake has finished and the connection is still open."""
        return self._open_transport is not None

    @property
    def is_idle(self) -> bool:
        """Whether no request is being handled."""
        return not (self._handling or self._request_in_progress or self._messages)

    def abort(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        transport = self._open_transport
        self.force_close()
        if transport is not None:
            transport.abort()

    @override
    def force_close(self) -> None:
        """Close the connection, and abort it if that takes longer than `close_timeout_s`."""
        super().force_close()
        self._start_close_timer()

    def check_header_size_and_rate_limit(self, request: web.BaseRequest) -> None:
        """Check a request's header size and the client's rate limit.

        Raises:
            HTTPError: The headers are too large, or the client is sending requests too fast.
        """
        size = sum(len(name) + len(value) for name, value in request.raw_headers)
        if size > self._limits.header_bytes:
            raise _make_headers_too_large_error(self._limits)
        self._check_rate_limit(self.origin)

    def mark_request_started(self) -> None:
        """Record that a request's headers are complete and that it is being handled."""
        self._handling = self.has_sent_request = True
        self._cancel_header_timeout()

    def mark_request_finished(self) -> None:
        """Record that the response is ready."""
        self._handling = False

    @override
    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send a response, and abort the connection if the client does not read it in time."""
        if self._is_closing:
            resp.force_close()
        deadline = self._loop.call_later(self._limits.answer_s, self.abort)
        try:
            return await super().finish_response(request, resp, start_time)
        finally:
            deadline.cancel()

    def close_gracefully(self) -> None:
        """Close after the current response, or now if the connection is idle.

        A long poll is canceled. A new connection may still send its first request, because clients
        retry only on a connection that they have reused.
        """
        self._cancel_long_poll()
        if self.has_sent_request:
            self._close_when_idle()
        else:
            self._loop.call_later(FIRST_REQUEST_WAIT_S, self._close_when_idle)

    def _close_when_idle(self) -> None:
        """Unlike aiohttp's own `close`, this also closes an idle connection's transport."""
        if self._request_in_progress or self._messages:
            self.close()
            return
        transport = self._open_transport
        self.force_close()
        if transport is not None:
            self._loop.call_later(TLS_CLOSE_TIMEOUT_S, transport.abort)

    async def await_unless_connection_closes[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Await `operation`, and cancel it if the connection or the server closes.

        Raises:
            UnavailableError: The connection or the server closed first.
        """
        if self._is_closing:
            raise _make_connection_closing_error()
        future: asyncio.Future[T] = asyncio.ensure_future(operation())
        self._deferred = future
        try:
            return await future
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # the calling task was canceled, not just the operation
            raise _make_connection_closing_error() from None
        finally:
            self._deferred = None

    @override
    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a malformed request or an unhandled exception."""
        if request.writer.output_size > 0:
            raise ConnectionError("cannot send an error: the response has already started")
        if isinstance(exc, LineTooLong):
            return build_problem_response(_make_headers_too_large_error(self._limits), "")
        if status == BAD_REQUEST:
            error = MalformedMessageError("malformed HTTP request")
            return build_problem_response(HTTPError(error, status, close=True), "")
        _log.error("request failed", exc_info=exc)
        return build_problem_response(make_internal_server_error(), "")

    def _start_close_timer(self) -> None:
        if self._open_transport is not None and self._close_timer is None:
            self._close_timer = self._loop.call_later(
                self._limits.close_timeout_s, self._open_transport.abort
            )

    def _cancel_long_poll(self) -> None:
        self._is_closing = True
        if self._deferred is not None:
            self._deferred.cancel()

    def _start_header_timeout(self) -> None:
        self._deadline = self._loop.call_later(self._limits.header_s, self.force_close)

    def _cancel_header_timeout(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


def _limit_transport_buffer_sizes(transport: asyncio.BaseTransport) -> None:
    """Limit the memory buffered for a client that does not read or that pipelines requests."""
    assert isinstance(transport, asyncio.WriteTransport)
    transport.set_write_buffer_limits(high=BUFFERED_BYTES)
    limit_reading = getattr(transport, "set_read_buffer_limits", None)  # TLS transports only
    if limit_reading is not None:
        limit_reading(high=BUFFERED_BYTES)


def _make_headers_too_large_error(limits: HTTPServerLimits) -> HTTPError:
    detail = (
        f"a header exceeds {limits.header_line_bytes} bytes, or the headers are too large in total"
    )
    error = OversizedMessageError(
        detail, hint=f"keep the headers under {limits.header_bytes} bytes"
    )
    return HTTPError(error, HEADERS_TOO_LARGE, close=True)


def _make_connection_closing_error() -> UnavailableError:
    return UnavailableError("the server is closing the connection", hint="retry in a moment")


def build_problem_response(
    error: HTTPError, request_id: str, primary: NodeEndpoint | None = None
) -> web.Response:
    """Build the problem document response for an `HTTPError`."""
    body = REPLY_JSON.encode(build_problem_document(error, request_id, primary))
    response = make_response_with_default_headers(body, error.status, PROBLEM_TYPE, request_id)
    response.headers.update(error.headers)
    if error.close:
        response.force_close()
    return response


def make_response_with_default_headers(
    body: bytes, status: int, content_type: str, request_id: str
) -> web.Response:
    """Build a response with the standard headers."""
    headers = {
        "Content-Type": content_type,
        "Cache-Control": "no-store",
        "Server": "certmesh",
        "X-Content-Type-Options": "nosniff",
    }
    if request_id:
        headers["X-Request-Id"] = request_id
    return web.Response(body=body, status=status, headers=headers)

"""Dispatches an HTTP request to the broker and builds the response. Used by every server.

Checks run from cheapest to most expensive: client identity, route lookup, authorization, body
validation and capacity. Only then is the broker contacted. On servers that use tokens, a client
without a valid token cannot discover which routes exist.

Streamed responses are not queued. The next chunk is produced only after the previous one was
written, so a slow client costs one chunk of memory and a stalled client is disconnected.
"""

import asyncio
import contextlib
import secrets
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from functools import partial

import msgspec
from aiohttp import hdrs, web
from msgspec.structs import replace

from broker.common import errors
from broker.wire.base import RedactedRepr, Reply
from broker.wire.node import GetNode, NodeEndpoint, NodeView
from broker.wire.people.operator_names import OPERATOR_HEADER
from workers.shared.httpserver import dry_run, routes
from workers.shared.httpserver.connection import (
    Connection,
    build_problem_response,
    make_response_with_default_headers,
)
from workers.shared.httpserver.idempotency import IDEMPOTENCY_HEADER, derive_request_id
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.metrics import ERROR_CODE_KEY, ROUTE_KEY
from workers.shared.httpserver.problem import HTTPError, to_http_error

REQUEST_TIMEOUT = 408
UNSUPPORTED_MEDIA_TYPE = 415
BUSY_RETRY_MS = 1000
LARGE_BODY_BYTES = 131_072
LARGE_BODIES_MAX = 4
"""Maximum number of large request bodies in memory at once, across all clients."""

PRIMARY_TIMEOUT_MS = 1000
STREAM_WRITE_TIMEOUT_S = 10.0
"""How long writing one chunk of a stream may block on a client that is not reading."""

CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


class RequestCredentials(RedactedRepr, msgspec.Struct, frozen=True):
    """The credentials in a request, and the scope that its route requires.

    `origin` is the browser's Origin header. `changes` is true for methods other than GET and HEAD.
    `is_embedded` is true if the browser says that another origin's page made the request for its
    own use (Fetch Metadata), as opposed to following a link. `tls` is the TLS session, if any.
    """

    scope: routes.RouteScope
    host: str
    bearer: str
    cookies: Mapping[str, str] = msgspec.field(default_factory=dict)
    origin: str = ""
    changes: bool = False
    is_embedded: bool = False
    tls: ssl.SSLObject | None = None


IdentifyCaller = Callable[[Connection], routes.Caller]
Guard = Callable[[routes.Caller, RequestCredentials], Awaitable[routes.Caller]]
ErrorCallback = Callable[[routes.Caller | None, errors.MeshError], None]
RenderError = Callable[[HTTPError, str, NodeEndpoint | None], web.Response]
SAFE_METHODS = frozenset({hdrs.METH_GET, hdrs.METH_HEAD})


class RequestDispatcher:
    """Handles the requests of one HTTP server."""

    def __init__(
        self,
        table: routes.RouteTable,
        broker: routes.BrokerRequester,
        identify: IdentifyCaller,
        limits: HTTPServerLimits,
        on_error: ErrorCallback = lambda _caller, _error: None,
        *,
        guard: Guard | None = None,
        render_error: RenderError = build_problem_response,
    ) -> None:
        self._table = table
        self._broker = broker
        self._identify = identify
        self._limits = limits
        self._on_error = on_error
        self._guard = guard
        self._render_error = render_error
        self._in_flight = 0
        self._large_bodies = 0

    async def handle_request(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle one request. Every expected error becomes a problem document."""
        connection = request.protocol
        assert isinstance(connection, Connection), "HTTPServer always creates a Connection"
        connection.mark_request_started()
        request_id = secrets.token_hex(8)
        try:
            response = await self._build_response_or_error(connection, request, request_id)
        finally:
            connection.mark_request_finished()
        if not request.content.is_eof():
            # Tell the client to close at once. An unread body must not be parsed as a new request.
            response.force_close()
        return response

    async def _build_response_or_error(
        self, connection: Connection, request: web.BaseRequest, request_id: str
    ) -> web.StreamResponse:
        caller = None
        try:
            connection.check_header_size_and_rate_limit(request)
            caller = self._identify(connection)
            result = await self._authorize_and_route_request(caller, connection, request)
        except HTTPError as http_error:
            return self._render_error(http_error, request_id, None)
        except errors.MeshError as error:
            request[ERROR_CODE_KEY] = error.code
            self._on_error(caller, error)
            return self._render_error(
                to_http_error(error),
                request_id,
                await self._get_primary_endpoint_for_redirect(error),
            )
        response = make_response_with_default_headers(
            result.body, result.status, result.content_type, request_id
        )
        response.headers.update(result.headers)
        if result.stream is None or request.method == hdrs.METH_HEAD:
            return response
        return await send_stream(connection, request, response.headers, result.stream)

    async def _authorize_and_route_request(
        self, client: routes.Caller, connection: Connection, request: web.BaseRequest
    ) -> routes.HTTPResponse:
        route, parameters = await self._find_route(client, request)
        request[ROUTE_KEY] = route.path
        caller = routes.apply_client_supplied_operator_name(
            await self._authorize(client, request, route.scope),
            request.headers.get(OPERATOR_HEADER, ""),
        )
        with self._reserve_request_body_capacity(
            max(self._limits.body_bytes, route.body_bytes)
        ) as body_bytes:
            raw = await self._read_body(request, body_bytes)
            dry_run.refuse_if_ignored(route, request.query, raw)
            decoded = routes.HTTPRequest(
                caller=caller,
                parameters=parameters,
                query=routes.parse_query(route.query, request.query),
                body=route.decode(raw, route.body) if route.body else None,
                bearer=_extract_bearer_token(request),
                etag=request.headers.get(hdrs.IF_NONE_MATCH, ""),
                last_event=request.headers.get(hdrs.LAST_EVENT_ID, ""),
                request_id=_get_request_id_from_idempotency_key(request, caller, raw)
                if route.idempotent
                else None,
                head=_extract_request_head(request),
            )
            result = await self._call_route_with_concurrency_limit(route, decoded, connection)
        if result.stream is None:
            return result
        stream = stream_while_authorized(
            result.stream, lambda: self._authorize(client, request, route.scope)
        )
        return replace(result, stream=stream)

    async def _find_route(
        self, caller: routes.Caller, request: web.BaseRequest
    ) -> tuple[routes.Route, dict[str, str]]:
        try:
            return self._table.find_route(request.method, request.rel_url.raw_path)
        except HTTPError:
            await self._authorize(caller, request, "any")
            raise

    async def _authorize(
        self, caller: routes.Caller, request: web.BaseRequest, scope: routes.RouteScope
    ) -> routes.Caller:
        if self._guard is None:
            return caller
        credentials = RequestCredentials(
            scope=scope,
            host=request.headers.get(hdrs.HOST, ""),
            bearer=_extract_bearer_token(request),
            cookies=request.cookies,
            origin=request.headers.get(hdrs.ORIGIN, ""),
            changes=request.method not in SAFE_METHODS,
            is_embedded=request.headers.get("Sec-Fetch-Site") in ("cross-site", "same-site")
            and request.headers.get("Sec-Fetch-Dest") != "document",
            tls=request.get_extra_info("ssl_object"),
        )
        return await self._guard(caller, credentials)

    @contextlib.contextmanager
    def _reserve_request_body_capacity(self, body_bytes: int) -> Iterator[int]:
        is_large = body_bytes > LARGE_BODY_BYTES
        if is_large and self._large_bodies >= LARGE_BODIES_MAX:
            raise errors.BusyError(
                "too many concurrent large requests", retry_after_ms=BUSY_RETRY_MS
            )
        self._large_bodies += is_large
        try:
            yield body_bytes
        finally:
            self._large_bodies -= is_large

    async def _call_route_with_concurrency_limit(
        self, route: routes.Route, request: routes.HTTPRequest, connection: Connection
    ) -> routes.HTTPResponse:
        if self._in_flight >= self._limits.in_flight:
            raise errors.BusyError("too many concurrent requests", retry_after_ms=BUSY_RETRY_MS)
        self._in_flight += 1
        try:
            return await self._call_route_handler(route, request, connection)
        finally:
            self._in_flight -= 1

    async def _call_route_handler(
        self, route: routes.Route, request: routes.HTTPRequest, connection: Connection
    ) -> routes.HTTPResponse:
        if route.serve is not None:
            return await route.serve(request, self._broker)
        assert route.build_request is not None
        assert issubclass(route.reply, Reply), f"{route.path} must declare a broker reply type"
        message = routes.validate_request(route.build_request(request))
        defer_ms = route.defer(request) if route.defer is not None else 0
        send = partial(
            self._broker.ask,
            message,
            route.reply,
            timeout_ms=route.timeout_ms + defer_ms,
            request_id=request.request_id,
        )
        reply = await (
            send() if route.defer is None else connection.await_unless_connection_closes(send)
        )
        return route.render(reply, request)

    async def _read_body(self, request: web.BaseRequest, body_bytes: int) -> bytes:
        _reject_compressed_request(request)
        if (request.content_length or 0) > body_bytes:
            raise _make_body_too_large_error(body_bytes)
        if request.headers.get(hdrs.EXPECT, "").lower() == "100-continue":
            await request.writer.write(CONTINUE)
            request.writer.output_size = 0  # the actual response has not started
        if request.content.is_eof():  # the whole body has arrived
            return await _read_request_body_chunks(request, body_bytes)
        try:
            async with asyncio.timeout(self._limits.body_s):
                return await _read_request_body_chunks(request, body_bytes)
        except TimeoutError:
            error = errors.DeadlineError("timed out reading the request body")
            raise HTTPError(error, REQUEST_TIMEOUT, close=True) from None

    async def _get_primary_endpoint_for_redirect(
        self, error: errors.MeshError
    ) -> NodeEndpoint | None:
        """Return the primary's endpoint for a not-primary error, or None if there is none."""
        if error.code is not errors.ErrorCode.NOT_PRIMARY:
            return None
        try:
            node = await self._broker.ask(GetNode(), NodeView, timeout_ms=PRIMARY_TIMEOUT_MS)
        except errors.MeshError:
            return None
        return node.mesh.primary if node.mesh else None


async def _read_request_body_chunks(request: web.BaseRequest, body_bytes: int) -> bytes:
    chunks = bytearray()
    try:
        async for chunk in request.content.iter_any():
            chunks += chunk
            if len(chunks) > body_bytes:
                raise _make_body_too_large_error(body_bytes)
    except web.RequestPayloadError, ConnectionError:  # a client disconnect is not a server error
        raise errors.MalformedMessageError("the request body is truncated or malformed") from None
    return bytes(chunks)


def _make_body_too_large_error(body_bytes: int) -> HTTPError:
    http_error = to_http_error(
        errors.OversizedMessageError(f"the request body is larger than {body_bytes} bytes")
    )
    http_error.close = True
    return http_error


def _reject_compressed_request(request: web.BaseRequest) -> None:
    if request.headers.get(hdrs.CONTENT_ENCODING, "identity").lower() != "identity":
        error = errors.MalformedMessageError("compressed request bodies are not supported")
        raise HTTPError(error, UNSUPPORTED_MEDIA_TYPE, close=True)


def _get_request_id_from_idempotency_key(
    request: web.BaseRequest, caller: routes.Caller, raw: bytes
) -> bytes | None:
    """Derive the request ID from a POST's `Idempotency-Key`, or return None."""
    key = request.headers.get(IDEMPOTENCY_HEADER)
    if key is None or request.method != hdrs.METH_POST or not caller.operator:
        return None
    target = f"{request.method} {request.rel_url.raw_path_qs}"
    return derive_request_id(key, f"{caller.source} {caller.operator}", target, raw)


def _extract_request_head(request: web.BaseRequest) -> routes.RequestHead:
    return routes.RequestHead(
        method=request.method,
        target=request.rel_url.raw_path,
        host=request.headers.get(hdrs.HOST, ""),
        media=request.content_type,
        agent=request.headers.get(hdrs.USER_AGENT, ""),
    )


def _extract_bearer_token(request: web.BaseRequest) -> str:
    scheme, _, secret = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")
    return secret.strip() if scheme.lower() == "bearer" else ""


async def stream_while_authorized(
    chunks: AsyncIterator[bytes], authorize: Callable[[], Awaitable[object]]
) -> AsyncIterator[bytes]:
    """Yield chunks, checking the client's authorization again before each one.

    A stream can outlive the token or session that opened it.

    Raises:
        MeshError: The client is no longer authorized.
    """
    async for chunk in chunks:
        await authorize()
        yield chunk


async def send_stream(
    connection: Connection,
    request: web.BaseRequest,
    headers: Mapping[str, str],
    chunks: AsyncIterator[bytes],
) -> web.StreamResponse:
    """Stream `chunks` until they end, the client disconnects or stalls, or the server closes."""
    response = web.StreamResponse(headers=headers)
    response.force_close()
    await response.prepare(request)

    async def write_chunks() -> None:
        async for chunk in chunks:
            async with asyncio.timeout(STREAM_WRITE_TIMEOUT_S):
                await response.write(chunk)

    # A MeshError means that the server is closing or the client lost its authorization. Either way
    # the stream just ends.
    with contextlib.suppress(errors.MeshError):
        try:
            await connection.await_unless_connection_closes(write_chunks)
        except TimeoutError, ConnectionError:
            connection.abort()
    return response


def identify_caller_by_address(connection: Connection) -> routes.Caller:
    """Identify a caller by its address only, on a port whose transport authenticates nobody."""
    return routes.Caller(source=connection.origin.source)

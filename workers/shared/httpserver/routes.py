"""Sans-IO route tables and the request and response types that routes use.

A `Route` fully describes one method and path: its body type, the broker request that it sends, the
expected reply and how that is rendered. Query parameters are declared too. They are validated
before the route runs and are included in the OpenAPI document.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Literal, Protocol
from urllib.parse import unquote

import msgspec
from msgspec.structs import replace

from broker.common.errors import ErrorCode, ForbiddenError, MalformedMessageError, NotFoundError
from broker.common.runtime.metrics import MetricsRecorder
from broker.wire.base import Body, Message, Reply, Request
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Scope
from broker.wire.mesh_api import REPLY_JSON
from broker.wire.people.operator_names import format_operator
from broker.wire.reasons import Reason
from workers.shared.httpserver.problem import HTTPError, get_http_status_for_error_code

JSON_TYPE = "application/json"
PATH_LENGTH_MAX = 1024
NUMBER_MAX = 10**15 - 1
"""Fifteen digits, which every JSON parser and database column represents exactly."""
TEXT_LENGTH_MAX = 1024
_NUMBER = re.compile(r"-?[0-9]{1,15}")
METHOD_NOT_ALLOWED = 405
EMPTY_OBJECT = b"{}"

RouteScope = Scope | Literal["none", "any", "uid"]
"""`none`: no authentication. `any`: any valid token. `uid`: only the local user, not tokens."""


class BrokerRequester(Protocol):
    """Sends requests to the broker. Implemented by `AsyncBrokerClient` and by test fakes."""

    @property
    def meter(self) -> MetricsRecorder:
        """This process's metrics, which are sent to the broker automatically."""
        ...

    async def ask[R: Reply](
        self,
        request: Request,
        kind: type[R],
        *,
        timeout_ms: int = ...,
        request_id: bytes | None = ...,
    ) -> R:
        """Send a request and return the broker's reply. Raises `MeshError` for an error reply.

        A change that is retried with the same `request_id` is applied once and gets the first
        reply.
        """
        ...


class Caller(msgspec.Struct, frozen=True):
    """The client as authenticated by the transport: an address, a certificate or a local user.

    `account` is set for a shared local account, whose user must supply an operator name.
    `is_token_or_session` is set for an API token or a browser session, and `lacks_admin_scope` if
    it has only narrower scopes. `by_page` is set by a form that allows more than its API route.
    """

    source: str
    peer: AuthenticatedPeer | None = None
    operator: str = ""
    account: str = ""
    lacks_admin_scope: bool = False
    is_token_or_session: bool = False
    by_page: bool = False


def apply_client_supplied_operator_name(caller: Caller, claimed: str) -> Caller:
    """Return `caller` with the operator name that the client supplied.

    The name is used only if the caller is a shared OS account, such as root. An invalid name raises
    `MalformedMessageError`.
    """
    if not caller.account:
        return caller
    return replace(caller, operator=format_operator(caller.account, claimed))


class RequestHead(msgspec.Struct, frozen=True):
    """The request line and selected headers, all unverified.

    `target` is the path, still percent-encoded. `media` is the body's content type.
    """

    method: str = "GET"
    target: str = ""
    host: str = ""
    media: str = ""
    agent: str = ""


class HTTPRequest(msgspec.Struct, frozen=True):
    """A decoded request. `request_id` is set if the client sent an idempotency key."""

    caller: Caller
    parameters: Mapping[str, str] = msgspec.field(default_factory=dict)
    query: Mapping[str, str] = msgspec.field(default_factory=dict)
    body: Body | None = None
    bearer: str = ""
    etag: str = ""
    last_event: str = ""
    request_id: bytes | None = None
    head: RequestHead = RequestHead()

    @property
    def peer(self) -> AuthenticatedPeer:
        """The client's certificate.

        Raises:
            ForbiddenError: The client presented none.
        """
        if self.caller.peer is None:
            raise ForbiddenError("this request requires a mesh client certificate")
        return self.caller.peer

    def get_typed_body[B: Body](self, kind: type[B]) -> B:
        """Return the body as the type that the route declared."""
        assert isinstance(self.body, kind), f"the route's body is not a {kind.__name__}"
        return self.body

    def get_int_query_parameter(self, name: str, default: int = 0, lowest: int = 0) -> int:
        """Return an integer query parameter, or its default if it is absent.

        Raises:
            MalformedMessageError: The value is not an integer or is below `lowest`.
        """
        text = self.query.get(name)
        if text is None:
            return default
        if _NUMBER.fullmatch(text) is None:
            raise MalformedMessageError(f"query parameter {name}: expected an integer")
        if int(text) < lowest:
            raise MalformedMessageError(f"query parameter {name}: must be at least {lowest}")
        return int(text)


class HTTPResponse(msgspec.Struct, frozen=True):
    """A response that is ready to send. If set, `stream` supplies the body and may never end."""

    body: bytes = b""
    status: int = 200
    content_type: str = JSON_TYPE
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    stream: AsyncIterator[bytes] | None = None


BuildRequest = Callable[[HTTPRequest], Request]
RenderReply = Callable[[Any, HTTPRequest], HTTPResponse]
Serve = Callable[[HTTPRequest, BrokerRequester], Awaitable[HTTPResponse]]
LongPollTimeout = Callable[[HTTPRequest], int]
DecodeBody = Callable[[bytes, type[Any]], Body]


def make_json_response(reply: Message | Body, _request: HTTPRequest | None = None) -> HTTPResponse:
    return HTTPResponse(REPLY_JSON.encode(reply))


def decode_json_body[B: Body](raw: bytes, kind: type[B]) -> B:
    """Decode a JSON request body, ignoring unknown fields unless `kind` forbids them.

    An empty body is treated as `{}`, so that the error names the missing fields.

    Raises:
        MalformedMessageError: The body is not JSON, or a field is missing or invalid.
    """
    try:
        return msgspec.json.decode(raw or EMPTY_OBJECT, type=kind)
    except msgspec.ValidationError as error:
        raise MalformedMessageError(f"request body: {error}") from None
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError:
        raise MalformedMessageError("request body: invalid JSON") from None


class IntQueryParameter(msgspec.Struct, frozen=True, kw_only=True):
    """An integer query parameter. Without a `default`, it may be absent."""

    name: str
    summary: str
    default: int | None = None
    lowest: int = 0
    highest: int = NUMBER_MAX

    def check(self, text: str) -> None:
        """Validate the text of this parameter from a query string."""
        if _NUMBER.fullmatch(text) is None:
            raise _make_invalid_parameter_error(self.name, "expected an integer")
        if not self.lowest <= int(text) <= self.highest:
            raise _make_invalid_parameter_error(
                self.name, f"must be between {self.lowest} and {self.highest}"
            )


class StrQueryParameter(msgspec.Struct, frozen=True, kw_only=True):
    """A string query parameter, optionally limited to `choices`. Empty means absent."""

    name: str
    summary: str
    choices: tuple[str, ...] = ()

    @property
    def default(self) -> None:
        """None, because string parameters have no default."""

    def check(self, text: str) -> None:
        """Raise MalformedMessageError if `text` is too long or is not one of `choices`."""
        if len(text) > TEXT_LENGTH_MAX:
            raise _make_invalid_parameter_error(
                self.name, f"must be at most {TEXT_LENGTH_MAX} characters"
            )
        if text and self.choices and text not in self.choices:
            raise _make_invalid_parameter_error(
                self.name, f"expected one of {', '.join(self.choices)}"
            )


Parameter = IntQueryParameter | StrQueryParameter


def parse_query(declared: Sequence[Parameter], raw_query: Mapping[str, str]) -> dict[str, str]:
    """Validate the query parameters and fill in the defaults.

    Undeclared parameters are passed through, because a newer client may send them.

    Raises:
        MalformedMessageError: A value is invalid. The message names the parameter.
    """
    query = dict(raw_query)
    for parameter in declared:
        text = raw_query.get(parameter.name)
        if text is not None:
            parameter.check(text)
        elif parameter.default is not None:
            query[parameter.name] = str(parameter.default)
    return query


def _make_invalid_parameter_error(name: str, problem: str) -> MalformedMessageError:
    return MalformedMessageError(f"query parameter {name}: {problem}")


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of a route table. Routes that need more than one broker request set `serve`.

    Attributes:
        scope: The token scope that the route requires. The local user can call every route. The
            default allows only the local user.
        query: The declared query parameters.
        statuses: The statuses whose body is a `reply`.
        media: The content type of those responses.
        is_list: Whether the response is a JSON array of `reply`.
        idempotent: Whether a POST supports `Idempotency-Key`. False if the broker defers its reply
            and therefore does not store it.
        decode: Decodes the body, as JSON or as form data.
        body_bytes: Accept bodies up to this size even if the server's limit is lower.
        defer: Returns how many milliseconds beyond `timeout_ms` the broker may hold its reply. This
            long poll ends if the connection or the server closes.
        takes_rest: Whether the last path parameter is the rest of the path, including any `/`.
    """

    method: str
    path: str
    summary: str
    reply: type[Message] | type[Body]
    body: type[Body] | None = None
    build_request: BuildRequest | None = None
    render: RenderReply = make_json_response
    timeout_ms: int = 5_000
    serve: Serve | None = None
    body_bytes: int = 0
    defer: LongPollTimeout | None = None
    scope: RouteScope = "uid"
    query: tuple[Parameter, ...] = ()
    statuses: tuple[int, ...] = (200,)
    media: str = JSON_TYPE
    is_list: bool = False
    idempotent: bool = True
    decode: DecodeBody = decode_json_body
    takes_rest: bool = False


class RouteTable:
    """Matches requests to routes. A path segment in braces matches any non-empty segment."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self.routes = tuple(routes)
        self._literal = {
            (entry.method, entry.path): entry for entry in routes if "{" not in entry.path
        }
        self._by_length: dict[int, list[tuple[tuple[str, ...], Route]]] = {}
        self._taking_rest: list[tuple[tuple[str, ...], Route]] = []
        for route in routes:
            segments = tuple(route.path.split("/"))
            self._by_length.setdefault(len(segments), []).append((segments, route))
            if route.takes_rest:
                self._taking_rest.append((segments, route))

    def has_path(self, path: str) -> bool:
        """Return whether any route matches the path, regardless of method."""
        return bool(self._find_matching_routes(path))

    def find_route(self, method: str, path: str) -> tuple[Route, dict[str, str]]:
        """Return the route for a percent-encoded path, and its path parameters.

        Raises:
            HTTPError: 404 for an unknown path, or 405 with `Allow` for an unsupported method.
        """
        route_method = "GET" if method == "HEAD" else method
        literal = self._literal.get((route_method, path))
        if literal is not None:
            return literal, {}
        matches = self._find_matching_routes(path)
        for route, parameters in matches:
            if route.method == route_method:
                return route, parameters
        if matches:
            raise _make_method_not_allowed_error({route.method for route, _ in matches})
        error = NotFoundError(
            "no such path",
            hint="see the list of routes in the documentation",
            reason=Reason.HTTP_NO_ROUTE,
        )
        raise HTTPError(error, get_http_status_for_error_code(ErrorCode.NOT_FOUND))

    def _find_matching_routes(self, path: str) -> list[tuple[Route, dict[str, str]]]:
        if len(path) > PATH_LENGTH_MAX:
            return []
        path_segments = path.split("/")
        candidates = self._by_length.get(len(path_segments), [])
        attempts = [
            (route, _match_path_segments(segments, path_segments)) for segments, route in candidates
        ]
        attempts += (
            (route, _match_path_segments(segments, path.split("/", len(segments) - 1)))
            for segments, route in self._taking_rest
            if len(path_segments) > len(segments)
        )
        return sorted(
            ((route, parameters) for route, parameters in attempts if parameters is not None),
            key=lambda match: len(match[1]),  # a literal segment wins over a parameter
        )


def _match_path_segments(
    segments: Sequence[str], path_segments: Sequence[str]
) -> dict[str, str] | None:
    parameters: dict[str, str] = {}
    for segment, text in zip(segments, path_segments, strict=True):
        if not segment.startswith("{"):
            if segment != text:
                return None
            continue
        try:
            parameters[segment[1:-1]] = unquote(text, errors="strict")
        except UnicodeDecodeError:
            return None
        if not text:
            return None
    return parameters


def _make_method_not_allowed_error(methods: set[str]) -> HTTPError:
    allowed = methods | {"HEAD"} if "GET" in methods else methods
    error = ForbiddenError("method not allowed for this path")
    return HTTPError(error, METHOD_NOT_ALLOWED, {"Allow": ", ".join(sorted(allowed))})


def validate_request(request: Request) -> Request:
    """Validate a broker request against the wire schema and return it.

    Structs are not validated on construction, and the broker could only report that the whole
    message is malformed.

    Raises:
        MalformedMessageError: A field is too long or invalid. The message names it.
    """
    try:
        return msgspec.json.decode(msgspec.json.encode(request), type=type(request))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise MalformedMessageError(f"request: {error}") from None

"""Fuzz the routes of the enrollment, mesh and console servers, using a stub broker.

An input is a request line such as `POST /v1/join?a=b`, a newline, and the body.
"""

import functools
from collections.abc import Awaitable, Sequence
from typing import Any
from unittest import mock
from urllib.parse import parse_qsl

import msgspec

from broker.common.errors import MeshError, PeerUnreachableError
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.api import get_endpoint
from broker.wire.authority.ca import UnlockAuthority
from broker.wire.base import Reply, Request
from broker.wire.codec import encode
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.messages import RequestEnvelope
from tests.models.fuzz.target import FuzzTarget
from tests.models.fuzz.targets_node import get_scratch_node_paths
from tests.support.sample_messages import make_sample_message
from workers.console.dashboard_auth import TOKEN_PREFIX, APITokenAuthenticator
from workers.console.service import build_admin_api_routes
from workers.gateway.routes import ENROLL_ROUTES, MESH_ROUTES
from workers.shared.httpserver.dispatch import RequestCredentials
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.idempotency import derive_request_id
from workers.shared.httpserver.problem import HTTPError
from workers.shared.httpserver.routes import (
    Caller,
    HTTPRequest,
    Route,
    RouteTable,
    apply_client_supplied_operator_name,
    parse_query,
    validate_request,
)
from workers.shared.oidc import OIDCProvider

PEER = AuthenticatedPeer("0a", "birch", "0b" * 32, UnixSeconds(1_790_000_000), "10.0.0.9")


class StubBrokerClient:
    """A broker client that returns a sample reply to every request that can be encoded."""

    meter = MetricsRecorder()

    async def ask[R: Reply](
        self,
        request: Request,
        kind: type[R],
        *,
        timeout_ms: int = 0,
        request_id: bytes | None = None,
    ) -> R:
        """Encode the request and return a sample reply. Listings have a single page."""
        del timeout_ms
        encode(RequestEnvelope(request_id or bytes(16), 1, request))  # type: ignore[arg-type]  # one of them
        answer = make_sample_message(kind)
        return (
            msgspec.structs.replace(answer, next_after="")
            if hasattr(answer, "next_after")
            else answer
        )


def run_coroutine_without_event_loop(work: Awaitable[Any]) -> Any:
    """Run a coroutine that never suspends, and return its result."""
    try:
        next(work.__await__())
    except StopIteration as done:
        return done.value
    raise AssertionError("the coroutine unexpectedly suspended")


async def _refuse_provider_call(*_: object) -> None:
    raise PeerUnreachableError("a fuzzed issuer must not be contacted")


class RouteHarness:
    """The routing and validation of one HTTP server, without its transport.

    Args:
        routes: The server's routes.
        caller: The client that all requests come from.
    """

    def __init__(self, routes: Sequence[Route], caller: Caller) -> None:
        self._table = RouteTable([*routes, *HealthHandler().routes()])
        self._caller = caller

    def handle_raw_request(self, data: bytes) -> None:
        """Process one raw request with the same steps as `workers.shared.httpserver.dispatch`."""
        head, _, raw = data.partition(b"\n")
        line = head.decode("latin-1")
        method, _, target = line.partition(" ")
        path, _, query = target.partition("?")
        route, parameters = self._table.find_route(method, path)
        caller = apply_client_supplied_operator_name(self._caller, line[-40:])
        given = dict(parse_qsl(query, keep_blank_values=True, errors="replace"))
        request = HTTPRequest(
            caller=caller,
            parameters=parameters,
            query=parse_query(route.query, given),
            body=route.decode(raw, route.body) if route.body else None,
            bearer=line[-60:],
            etag=line[-30:],
            last_event=line[-20:],
            request_id=derive_request_id("key", "ann", target.encode().hex(), raw),
        )
        self._run_route(route, request)

    def _run_route(self, route: Route, request: HTTPRequest) -> None:
        if route.serve is not None:
            with mock.patch.object(OIDCProvider, "ask", _refuse_provider_call):
                run_coroutine_without_event_loop(route.serve(request, StubBrokerClient()))
            return
        assert route.build_request is not None
        broker_request = validate_request(route.build_request(request))
        if route.defer is not None:
            route.defer(request)
        route.render(
            run_coroutine_without_event_loop(StubBrokerClient().ask(broker_request, route.reply)),
            request,
        )

    def build_seed_requests(self) -> tuple[bytes, ...]:
        """Return one valid request for each route."""
        return tuple(self._seed_request_for_route(route) for route in self._table.routes)

    def _seed_request_for_route(self, route: Route) -> bytes:
        path = "/".join("0a" if part.startswith("{") else part for part in route.path.split("/"))
        query = "&".join(f"{one.name}={one.default or ''}" for one in route.query)
        body = msgspec.json.encode(make_sample_message(route.body)) if route.body else b"{}"
        if route.body is get_endpoint(UnlockAuthority).body:
            body = b'{"passphrase":"x"}'
        return f"{route.method} {path}{'?' + query if query else ''}\n".encode() + body


@functools.cache
def make_enrollment_route_harness() -> RouteHarness:
    """Return the enrollment server, called by an unauthenticated client."""
    return RouteHarness(ENROLL_ROUTES, Caller("10.0.0.9"))


@functools.cache
def make_mesh_route_harness() -> RouteHarness:
    """Return the mesh server, called by a member."""
    return RouteHarness(MESH_ROUTES, Caller("10.0.0.9", PEER))


@functools.cache
def make_console_route_harness() -> RouteHarness:
    """Return the console server, called by a local operator."""
    caller = Caller("uid 0", operator="ann", account="root")
    routes = [
        one
        for one in build_admin_api_routes(Settings(), get_scratch_node_paths())
        if "healthz" not in one.path
    ]
    return RouteHarness([one for one in routes if "readyz" not in one.path], caller)


def _fuzz_api_token(data: bytes) -> None:
    host, _, bearer = data.decode("latin-1").partition("\n")
    run_coroutine_without_event_loop(
        APITokenAuthenticator(StubBrokerClient())(
            Caller("10.0.0.9"), RequestCredentials("any", host, bearer)
        )
    )


EXPECTED_ERRORS = (MeshError, HTTPError)

HTTP_TARGETS = (
    FuzzTarget(
        "http-enroll",
        lambda raw: make_enrollment_route_harness().handle_raw_request(raw),
        lambda: make_enrollment_route_harness().build_seed_requests(),
        "http",
        EXPECTED_ERRORS,
    ),
    FuzzTarget(
        "http-mesh",
        lambda raw: make_mesh_route_harness().handle_raw_request(raw),
        lambda: make_mesh_route_harness().build_seed_requests(),
        "http",
        EXPECTED_ERRORS,
    ),
    FuzzTarget(
        "http-console",
        lambda raw: make_console_route_harness().handle_raw_request(raw),
        lambda: make_console_route_harness().build_seed_requests(),
        "http",
        EXPECTED_ERRORS,
    ),
    FuzzTarget(
        "token",
        _fuzz_api_token,
        lambda: (b"localhost:7641\n" + TOKEN_PREFIX.encode() + b"A" * 43,),
        "text",
        bytes_max=16_384,
    ),
)

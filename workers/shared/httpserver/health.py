"""The liveness and readiness endpoints that every HTTP server provides.

`?role=primary` uses HashiCorp Vault's status codes, so load balancers configured for Vault work
unchanged. These endpoints need no credentials and reveal only the node's state.
"""

import msgspec

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import MeshError
from broker.common.units import Millis, UnixSeconds
from broker.wire.console_api import HealthCheckResponse
from broker.wire.mesh_api import REPLY_JSON
from broker.wire.node import GetNode, NodeView
from broker.wire.reasons import Reason
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    StrQueryParameter,
)

CACHE_MS = 500
"""How long the node state is cached, because unauthenticated clients can call these endpoints."""
NODE_TIMEOUT_MS = 1000
READY = 200
STANDBY = 429
NO_MESH = 501
UNREADY = 503
KEY_HOLDERS = frozenset({"primary", "standby"})
"""Roles that need the CA key unlocked: a primary to sign, and a standby to take over."""
PENDING_PHASE = "pending"
"""The phase of a returning primary that serves nothing until it confirms it was not replaced."""


class HealthStatus(msgspec.Struct, frozen=True):
    """An HTTP status and a reason. An empty reason means ready."""

    status: int = READY
    reason: str = ""


def evaluate_node_readiness(node: NodeView | None, now: UnixSeconds) -> HealthStatus:
    """Return whether this node is ready for its role. `node` is None if the broker is down."""
    if node is None:
        return HealthStatus(UNREADY, "broker_down")
    if node.role == "none":
        return HealthStatus(UNREADY, "no_mesh")
    return _status_for_first_failed_readiness_check(
        put_out=bool(node.put_out),
        storage=bool(node.storage),
        certificate_expired=node.expires_at is None or now > node.expires_at,
        ca_locked=node.role in KEY_HOLDERS and node.ca != "unlocked",
        pending=node.phase == PENDING_PHASE,
        lagging=node.lagging,
    )


def evaluate_readiness_as_primary(node: NodeView | None) -> HealthStatus:
    """Return whether this node is the unlocked primary, using Vault's status codes."""
    if node is None:
        return HealthStatus(UNREADY, "broker_down")
    if node.role == "none":
        return HealthStatus(NO_MESH, "no_mesh")
    if node.role == "standby":
        return HealthStatus(STANDBY, "standby")
    return _status_for_first_failed_readiness_check(
        put_out=bool(node.put_out),
        not_primary=node.role != "primary",
        storage=bool(node.storage),
        ca_locked=node.ca != "unlocked",
        pending=node.phase == PENDING_PHASE,
    )


def _status_for_first_failed_readiness_check(**reasons: bool) -> HealthStatus:
    """Return an unready status named after the first true keyword argument, else ready."""
    reason = next((name for name, holds in reasons.items() if holds), "")
    return HealthStatus(UNREADY, reason) if reason else HealthStatus()


class HealthHandler:
    """Answers `/healthz` and `/readyz`."""

    def __init__(self) -> None:
        self._node: NodeView | None = None
        self._awaits_ledger = False
        self._fresh_until = Millis(0)

    def routes(self) -> tuple[Route, ...]:
        return (
            Route(
                method="GET",
                path="/healthz",
                summary="Check that the process is alive.",
                reply=HealthCheckResponse,
                serve=self._handle_healthz,
                scope="none",
            ),
            Route(
                method="GET",
                path="/readyz",
                summary="Check that the node is ready for its role, or for ?role=primary.",
                reply=HealthCheckResponse,
                serve=self._handle_readyz,
                scope="none",
                query=(
                    StrQueryParameter(
                        name="role", summary="Check readiness for this role.", choices=("primary",)
                    ),
                ),
                statuses=(READY, STANDBY, NO_MESH, UNREADY),
            ),
        )

    async def _handle_healthz(
        self, _request: HTTPRequest, _broker: BrokerRequester
    ) -> HTTPResponse:
        return HTTPResponse(REPLY_JSON.encode(HealthCheckResponse(status="ok")))

    async def _handle_readyz(self, request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        node = await self._get_cached_node_view(broker)
        if node is None and self._awaits_ledger:
            result = HealthStatus(UNREADY, "storage")
        elif request.query.get("role") == "primary":
            result = evaluate_readiness_as_primary(node)
        else:
            result = evaluate_node_readiness(node, wall_clock_s())
        status = "unready" if result.reason else "ready"
        health = HealthCheckResponse(status=status, reason=result.reason)
        return HTTPResponse(REPLY_JSON.encode(health), result.status)

    async def _get_cached_node_view(self, broker: BrokerRequester) -> NodeView | None:
        if boottime_ms() < self._fresh_until:
            return self._node
        try:
            self._node = await broker.ask(GetNode(), NodeView, timeout_ms=NODE_TIMEOUT_MS)
        except MeshError as error:
            self._node = None
            self._awaits_ledger = error.reason == Reason.LEDGER_AWAITED
        self._fresh_until = Millis(boottime_ms() + CACHE_MS)
        return self._node

"""Sans-IO logic for the remote renewal worker: choosing the primary and handling errors."""

from broker.common.errors import ErrorCode, MeshError
from broker.wire.node import NodeEndpoint, NodeView

POLL_INTERVAL_MS_MAX = 5_000
"""Upper bound on the time to notice a new grant, a new primary or new work."""
POLL_INTERVAL_MS_MIN = 250
LOCAL_PRIMARY = "idle (this host is the primary and uses its local renewal workers)"
NO_MESH = "waiting to join a mesh"
NO_PRIMARY = "waiting to discover the primary"
PRIMARY_INACTIVE = "the CA host is no longer the active primary; waiting for a new one"

OPERATOR_ACTION_CODES = frozenset({ErrorCode.FORBIDDEN, ErrorCode.REVOKED, ErrorCode.NOT_A_MEMBER})
"""Errors that require operator action, so retrying sooner does not help."""

PrimaryTerm = tuple[NodeEndpoint, int]
"""The primary that this worker serves: its endpoint and term."""


def find_remote_primary(node: NodeView) -> PrimaryTerm | None:
    """Return the primary's endpoint and term, or None if it is unknown or is this node."""
    primary = node.mesh.primary if node.mesh is not None else None
    if node.role == "primary" or primary is None or primary.host == node.host:
        return None
    return primary, node.term


def describe_why_worker_is_idle(node: NodeView) -> str:
    """Return the `certmesh ps` state for a worker that has no primary to serve."""
    if node.mesh is None:
        return NO_MESH
    return LOCAL_PRIMARY if node.role == "primary" else NO_PRIMARY


def describe_why_worker_is_blocked(error: MeshError, host: str) -> str:
    """Return the `certmesh ps` state for an error that requires operator action."""
    if error.code is ErrorCode.FORBIDDEN:
        return f"waiting for a grant: run on the CA: certmesh worker enroll {host}"
    return f"rejected: {error.detail}"


def needs_operator_action(error: MeshError) -> bool:
    return error.code in OPERATOR_ACTION_CODES


def clamp_poll_interval_ms(suggested_ms: int) -> int:
    """Clamp the polling delay that the primary suggested."""
    return max(POLL_INTERVAL_MS_MIN, min(suggested_ms, POLL_INTERVAL_MS_MAX))

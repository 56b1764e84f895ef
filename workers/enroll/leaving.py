"""Notify the primary over mutual TLS that this host is leaving, which revokes its certificate."""

from collections.abc import Callable
from typing import Any

from broker.common.errors import NoMeshError, RevokedError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.node import NodeEndpoint
from broker.wire.routes import mesh_routes
from workers.shared.membership import load_membership
from workers.shared.peers.route_calls import call_route
from workers.shared.peers.session import PeerSession, RedirectToPrimaryError

CALL_TIMEOUT_S = 15.0


class LeaveAttempt:
    """One attempt to leave the mesh. Changes no local files, and passes the result to `emit`."""

    def __init__(self, paths: Paths, emit: Callable[[dict[str, Any]], None]) -> None:
        self._paths = paths
        self._emit = emit

    def run(self, primary: NodeEndpoint | None) -> int:
        """Notify the primary and return the exit status.

        Args:
            primary: The last known primary. If None, the one recorded at join time is used.

        Raises:
            NoMeshError: This node is not part of a mesh.
            PeerUnreachableError: No primary responded, so the CA was not notified.
            MeshError: The primary rejected the request.
        """
        membership = load_membership(self._paths)
        if membership is None:
            raise NoMeshError("this host is not part of a mesh", hint="there is nothing to leave")
        message = {"kind": "left", "host": membership.host, "mesh": membership.mesh_name}
        with PeerSession(self._paths, membership, timeout_s=CALL_TIMEOUT_S) as session:
            try:
                _send_leave_request(session, primary or membership.primary)
            except RevokedError:
                # An earlier request succeeded but its reply was lost, or an operator revoked the
                # host.
                message["note"] = "this host had already been removed from the mesh"
        self._emit(message)
        return Exit.OK


def _send_leave_request(session: PeerSession, primary: NodeEndpoint) -> None:
    """Send the leave request, following at most one redirect to the primary."""
    try:
        call_route(session, primary, mesh_routes.LEAVE, None)
    except RedirectToPrimaryError as error:
        if error.primary is None or error.primary == primary:
            raise
        call_route(session, error.primary, mesh_routes.LEAVE, None)

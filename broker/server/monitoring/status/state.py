"""State of the status subsystem: cached views and the member count."""

from collections.abc import Callable

import msgspec

from broker.server.engine.node.cache import SingleValueCache
from broker.server.monitoring.health.state import HealthState
from broker.server.monitoring.status.logic.counts import MemberCounter
from broker.wire.node import NodeView, OutageToleranceView


class CachedOutageTolerance(msgspec.Struct, frozen=True):
    """The outage tolerance and member count, as last read from the ledger."""

    outage: OutageToleranceView
    members: int


class StatusState(HealthState):
    """Read access to all subsystems, for status reports and metrics.

    Attributes:
        outage_cache: The last known outage tolerance; see `unreadable_ledger_status`.
        member_counter: The incremental member count.
    """

    outage_cache: CachedOutageTolerance | None = None
    member_counter: MemberCounter = msgspec.field(default_factory=MemberCounter)
    _view: SingleValueCache[NodeView] = msgspec.field(default_factory=SingleValueCache)

    def get_cached_node_view(self, volatile: object, build: Callable[[], NodeView]) -> NodeView:
        """Return the cached node view, rebuilding it only if one of its inputs has changed."""
        node = self.node
        mesh_view = self.node.mesh_view
        key = (
            self.ledger.head.hash,
            self.authority.keys.state,
            node.term,
            mesh_view.bundle_bytes,
            mesh_view.primary,
            mesh_view.renew_at,
            node.membership,
            node.election.phase if node.election else None,
            node.election.leader if node.election else None,
            node.own_certificate,
            volatile,
        )
        return self._view.get(key, build)

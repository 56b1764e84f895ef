"""Status reporting while the ledger is unreadable, such as during a database or disk failure.

That is when operators most need to know how long the certificates remain valid. The last known
outage tolerance is therefore cached and reported together with this node's own state.
"""

from broker.common.errors import StorageError
from broker.server.engine.core.caller import Caller
from broker.server.holders.roster.member_views import build_local_node_summary
from broker.server.monitoring.health import verdict
from broker.server.monitoring.health.outage import get_own_survival_time
from broker.server.monitoring.status.state import CachedOutageTolerance, StatusState
from broker.wire.monitoring.problems import list_texts
from broker.wire.node import NodeView, OutageToleranceView, StatusView


def remember_outage_tolerance(status: StatusState, outage: OutageToleranceView | None) -> None:
    """Keep the latest outage tolerance, which only key holders have."""
    status.outage_cache = (
        CachedOutageTolerance(outage, status.ledger.member_count()) if outage else None
    )


def build_status_without_ledger(
    status: StatusState, caller: Caller, node: NodeView, failure: StorageError
) -> StatusView:
    """Build a status without the ledger. Member expiry dates are from before the failure."""
    own = build_local_node_summary(status.roster, caller.now)
    cached = status.outage_cache
    mesh = status.node.get_mesh_row()
    outage = cached.outage if cached is not None else None
    survives_until = get_own_survival_time(status, own)
    problems = verdict.limit(verdict.assess_without_ledger(status, caller, failure).problems)
    return StatusView(
        node=node,
        enrollment_open=bool(mesh and mesh.enrollment_open),
        approvals_pending=0,
        members=(own,) if own is not None else (),
        member_count=cached.members if cached is not None else 1,
        warnings=list_texts(problems),
        survives_until=outage.survives_until if outage is not None else survives_until,
        own=own,
        now=caller.now,
        outage=outage,
        problems=problems,
        scope="node",
    )

"""Keep a revoked key holder from acting as the CA.

Such a host still has the CA key, and its journal does not have its own revocation. Services and
SSH servers would accept whatever it signed. It therefore stops at another key holder's word, and
remembers that across restarts.
"""

from functools import partial

import msgspec

from broker.core.batch import Batch
from broker.errors import ErrorCode
from broker.failover.state import FailoverState
from broker.failover.takeover import apply_election_effects
from broker.node.state import Fence, NodeState, Rejection
from broker.units import Millis
from broker.wire.failover_probes import PeerProbeResult

LOCAL_FENCE = "fence"


def load(node: NodeState) -> None:
    if raw := node.ledger.get_local_value(LOCAL_FENCE):
        node.set_fence(msgspec.msgpack.decode(raw, type=Fence))


def record_probe(
    failover: FailoverState, batch: Batch, probe: PeerProbeResult, now_ms: Millis
) -> None:
    """Record whether another key holder rejects this one as revoked."""
    node = failover.node
    if node.election is None or node.membership is None or node.role == "member":
        return
    if probe.refusal == ErrorCode.REVOKED.value and probe.host not in failover.overruled:
        rejection = Rejection(probe.error, probe.refusal_reason)
        node.mesh_view.rejected_by[probe.host] = rejection
        if node.hold_reason() or not _has_current_certificate(node):
            return  # as after a restore, the rejection may concern an identity that it has given up
        fence = Fence(node.membership.member_id, probe.host, rejection)
        if node.fenced_by in {"", probe.host} and fence != node.fence:
            _store(node, batch, fence)
        if node.election.is_serving_as_primary:
            effects = node.election.suspend(node.explain_fence(), now_ms)
            apply_election_effects(failover, batch, effects, now_ms)
    elif probe.claim is not None:
        if node.role == "primary":  # a standby learns this from its heartbeats
            node.mesh_view.rejected_by.pop(probe.host, None)
        if node.fenced_by == probe.host:
            _store(node, batch, Fence())


def is_abandoned(node: NodeState, now_ms: Millis) -> bool:
    """Return whether the mesh has plain members, and none still contacts this node."""
    assert node.election is not None
    inputs = node.get_election_inputs()
    holders = set(inputs.get_key_holders_except(node.host))
    contacts = node.election.contacts.list_recently_contacted_hosts(now_ms)
    return inputs.others > len(holders) and contacts <= holders


def overrule(failover: FailoverState, batch: Batch) -> None:
    """Ignore the rejections until the next restart, because a stolen standby may have sent them."""
    node = failover.node
    failover.overruled.update(node.get_other_key_holder_endpoints())
    node.mesh_view.rejected_by.clear()
    _store(node, batch, Fence())


def _has_current_certificate(node: NodeState) -> bool:
    record = node.ledger.certificate(node.own_certificate.serial)
    return record is not None and record[0].state == "active" and record[1].state != "revoked"


def _store(node: NodeState, batch: Batch, fence: Fence) -> None:
    batch.set_node_local_value(LOCAL_FENCE, msgspec.msgpack.encode(fence))
    batch.on_rollback.append(partial(node.set_fence, node.fence))
    node.set_fence(fence)

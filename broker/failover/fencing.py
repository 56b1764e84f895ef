"""Keep a revoked key holder from acting as the CA.

Such a host still has the CA key, and its journal does not have its own revocation. Services and
SSH servers would accept whatever it signed. It therefore stops at another key holder's word, and
remembers that across restarts. Every key holder that it knows may be gone, so one that hears from
none also asks a few silent members for their trust bundles. They may follow a restored CA.
"""

from functools import partial
from itertools import islice

import msgspec

from broker.core.batch import Batch
from broker.errors import ErrorCode
from broker.failover.state import FailoverState
from broker.failover.takeover import apply_election_effects
from broker.node.logic.revocations import RememberedRevocations, is_member_revoked
from broker.node.state import Fence, NodeState, Rejection
from broker.units import Millis
from broker.wire.events import RosterSyncRequested
from broker.wire.failover_probes import PeerProbeResult
from broker.wire.node import NodeEndpoint
from broker.wire.reasons import Reason
from broker.wire.roster import TrustBundleContents

LOCAL_FENCE = "fence"
POLL_EVERY_MS, POLLED_MAX, CANDIDATES_MAX = 10_000, 4, 200
FOLLOWED_POLL_EVERY_MS = 60_000
"""For a primary that members follow. Waiting for an offline host delays its own CRL files."""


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
        _stop(failover, batch, Fence(node.membership.member_id, probe.host, rejection), now_ms)
    elif probe.claim is not None:
        if node.role == "primary":  # a standby learns this from its heartbeats
            node.mesh_view.rejected_by.pop(probe.host, None)
        if node.fenced_by == probe.host:
            _store(node, batch, Fence())


def plan_poll(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    """On a key holder that hears from no other, choose the members to ask if it was revoked."""
    node, poll = failover.node, failover.fence_poll
    if node.role == "member" or now_ms - max(poll.at_ms, failover.core.started_ms) < POLL_EVERY_MS:
        return
    poll.at_ms, poll.due = now_ms, ()
    if node.election is None or node.hold_reason() or failover.overruled:
        return
    holders = node.get_other_key_holder_endpoints()
    contacts = node.election.contacts.list_recently_contacted_hosts(now_ms)
    if not holders or not contacts.isdisjoint(holders):
        return
    period_ms = FOLLOWED_POLL_EVERY_MS if contacts and node.is_active_primary else POLL_EVERY_MS
    poll.at_ms = Millis(now_ms + period_ms - POLL_EVERY_MS)
    rows = filter(None, map(node.ledger.member, islice(node.presence.ids(), CANDIDATES_MAX)))
    silent = (row for row in rows if row.host not in contacts)
    members = (row.endpoint for row in silent if (row.state, row.role) == ("active", "member"))
    if endpoints := [one for one in members if one.addresses and one.enroll_port]:
        first = now_ms // period_ms * POLLED_MAX % len(endpoints)
        poll.due = tuple(endpoints[first:] + endpoints[:first])[:POLLED_MAX]
        batch.publish(RosterSyncRequested())


def take_poll(failover: FailoverState) -> tuple[NodeEndpoint, ...]:
    poll = failover.fence_poll
    due, poll.due = poll.due, ()
    poll.asked = frozenset(endpoint.host for endpoint in due)  # the previous round has ended
    return due


def record_bundle(
    failover: FailoverState, batch: Batch, host: str, body: TrustBundleContents, now_ms: Millis
) -> bool:
    """Stop if a polled member's verified bundle revokes this node. Return whether it was polled."""
    node, poll = failover.node, failover.fence_poll
    if host not in poll.asked or node.membership is None:
        return False
    poll.asked -= {host}
    own_id = node.membership.member_id
    if is_member_revoked(own_id, body, RememberedRevocations()):
        is_name_taken = any(holder.endpoint.host == node.host for holder in body.key_holders)
        reason = Reason.MEMBER_NAME_TAKEN if is_name_taken else Reason.MEMBER_REVOKED
        fence = Fence(own_id, host, Rejection(f"{node.host} was revoked", reason))
        node.mesh_view.keep_unstored_bundle(body)
        _stop(failover, batch, fence, now_ms)
    return True


def _stop(failover: FailoverState, batch: Batch, fence: Fence, now_ms: Millis) -> None:
    node = failover.node
    if node.fenced_by in {"", fence.host} and fence != node.fence:
        _store(node, batch, fence)
    if node.election is not None and node.election.is_serving_as_primary:
        effects = node.election.suspend(node.explain_fence(), now_ms)
        apply_election_effects(failover, batch, effects, now_ms)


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

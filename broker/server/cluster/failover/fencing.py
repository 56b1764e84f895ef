"""Keep a revoked key holder from acting as the CA.

Such a host still has the CA key, and its journal does not have its own revocation. Services and
SSH servers would accept whatever it signed. It therefore stops at another key holder's word, or at
a trust bundle that revokes it, and remembers that across restarts. It passes that bundle on, which
tells the hosts that still follow it where the CA is now.

`cluster.failover.replacement_poll` looks for such a bundle, and `cluster.failover.reclaim` is the
way back.
"""

from functools import partial

import msgspec
from msgspec.structs import replace

from broker.common.errors import ErrorCode
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.signing.bundle import get_or_sign_trust_bundle
from broker.server.cluster.failover.live_ca_search import LiveCA
from broker.server.cluster.failover.state import FailoverState
from broker.server.cluster.failover.takeover import apply_election_effects
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.logic.revocations import RememberedRevocations, is_member_revoked
from broker.server.engine.node.state import MembershipRejection, NodeState, OwnRevocation
from broker.wire.cluster.backup import SubmitBundleFetchedAfterRestore
from broker.wire.cluster.failover_probes import PeerProbeResult
from broker.wire.codec import decode_untagged_struct
from broker.wire.events import BundleChanged
from broker.wire.hosts.roster import SignedTrustBundle, TrustBundleContents, get_bundle_version
from broker.wire.reasons import Reason

LOCAL_FENCE = "fence"
ANSWER_LASTS_MS = 30_000
"""A replaced machine asks its successors every ten seconds."""


def load(node: NodeState) -> None:
    if raw := node.ledger.get_local_value(LOCAL_FENCE):
        node.set_own_revocation(msgspec.msgpack.decode(raw, type=OwnRevocation))
    if (body := read_bundle(node)) is not None:
        node.mesh_view.keep_unstored_bundle(body)


def read_bundle(node: NodeState) -> TrustBundleContents | None:
    """Return the newest trust bundle that revokes this key holder, if it has seen one."""
    if not node.is_proven_revoked:
        return None
    signed = decode_untagged_struct(node.own_revocation.bundle, SignedTrustBundle)
    return decode_untagged_struct(signed.body, TrustBundleContents)


def get_bundle_to_serve(
    failover: FailoverState, batch: Batch, now: UnixSeconds
) -> tuple[bytes, TrustBundleContents | None]:
    """Return this node's own trust bundle, or a newer one that revokes this node."""
    raw, own = get_or_sign_trust_bundle(failover.authority, batch, now)
    later = read_bundle(failover.node)
    if later is None or (own is not None and get_bundle_version(own) > get_bundle_version(later)):
        return raw, own
    return failover.node.own_revocation.bundle, later


def record_probe(
    failover: FailoverState, batch: Batch, probe: PeerProbeResult, now_ms: Millis
) -> None:
    """Record whether another key holder rejects this one as revoked."""
    node = failover.node
    if node.election is None or node.membership is None or node.role == "member":
        return
    if probe.refusal == ErrorCode.REVOKED.value and probe.host not in failover.overruled:
        rejection = MembershipRejection(probe.error, probe.refusal_reason)
        node.mesh_view.rejected_by[probe.host] = rejection
        if node.hold_reason() or not _has_current_certificate(node):
            return  # as after a restore, the rejection may concern an identity that it has given up
        if node.fenced_by in {"", probe.host} and not node.is_proven_revoked:
            _store(node, batch, OwnRevocation(node.membership.member_id, probe.host, rejection))
        _stop(failover, batch, now_ms)
    elif probe.claim is not None:
        if node.role == "primary":  # a standby learns this from its heartbeats
            node.mesh_view.rejected_by.pop(probe.host, None)
        if node.fenced_by == probe.host and not node.is_proven_revoked:
            _store(node, batch, OwnRevocation())


def record_bundle(
    failover: FailoverState,
    batch: Batch,
    source: str,
    bundle: tuple[bytes, TrustBundleContents],
    now_ms: Millis,
) -> None:
    """Stop if a verified trust bundle, which came from the host `source`, revokes this node."""
    node = failover.node
    (raw, body) = bundle
    if node.membership is None or node.role == "member" or failover.overruled:
        return
    own_id = node.membership.member_id
    if not is_member_revoked(own_id, body, RememberedRevocations()):
        return
    known = read_bundle(node)
    if known is None or get_bundle_version(body) > get_bundle_version(known):
        rejection = _build_rejection(node, body)
        _store(node, batch, OwnRevocation(own_id, node.fenced_by or source, rejection, raw))
        node.mesh_view.keep_unstored_bundle(body)
        batch.publish(BundleChanged(body.bundle_sequence))
    if known is None:
        failover.replacement_poll.next_ms = now_ms  # the advice depends on whether it answers
    _stop(failover, batch, now_ms)


def _build_rejection(node: NodeState, body: TrustBundleContents) -> MembershipRejection:
    for holder in body.key_holders:
        if holder.endpoint.host == node.host:
            where = "".join(f" at {address}" for address in holder.endpoint.addresses[:1])
            detail = f"another machine{where} has replaced {node.host}"
            return MembershipRejection(detail, Reason.MEMBER_NAME_TAKEN)
    return MembershipRejection(f"{node.host} was revoked", Reason.MEMBER_REVOKED)


def _stop(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    node = failover.node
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


def record_successor_answer(
    failover: FailoverState,
    answer: SubmitBundleFetchedAfterRestore,
    body: TrustBundleContents | None,
    now_ms: Millis,
) -> None:
    """On a replaced machine, record whether a key holder of the successor's mesh is running."""
    if body is None or is_member_revoked(answer.member_id, body, RememberedRevocations()):
        failover.successors.pop(answer.member_id, None)
    else:
        failover.successors[answer.member_id] = (LiveCA(answer.host, answer.address), now_ms)


def find_running_successor(failover: FailoverState, now_ms: Millis) -> LiveCA | None:
    """Return a key holder that has just answered, preferring a standby to the restored machine."""
    answers = failover.successors.values()
    running = [one for one, at_ms in answers if now_ms - at_ms < ANSWER_LASTS_MS]
    return min(running, key=lambda one: one.host == failover.node.host, default=None)


def lift(failover: FailoverState, batch: Batch) -> None:
    """Take the successor's bundle as this node's own, in the batch that gives it a new identity."""
    node = failover.node
    view = node.mesh_view
    before = replace(view)

    def undo() -> None:
        view.bundle = before.bundle
        view.bundle_bytes = before.bundle_bytes
        view.unstored_bundle = before.unstored_bundle

    batch.on_rollback.append(undo)
    view.bundle = read_bundle(node)
    view.bundle_bytes = node.own_revocation.bundle
    view.unstored_bundle = None
    view.rejected_by.clear()
    failover.successors.clear()
    _store(node, batch, OwnRevocation())


def overrule(failover: FailoverState, batch: Batch) -> None:
    """Ignore the rejections until the next restart, because a stolen standby may have sent them."""
    node = failover.node
    failover.overruled.update((node.fenced_by, *node.get_other_key_holder_endpoints()))
    node.mesh_view.rejected_by.clear()
    node.mesh_view.unstored_bundle = None
    _store(node, batch, OwnRevocation())


def _has_current_certificate(node: NodeState) -> bool:
    record = node.ledger.certificate(node.own_certificate.serial)
    return record is not None and record[0].state == "active" and record[1].state != "revoked"


def _store(node: NodeState, batch: Batch, own_revocation: OwnRevocation) -> None:
    if own_revocation != node.own_revocation:
        batch.set_node_local_value(LOCAL_FENCE, msgspec.msgpack.encode(own_revocation))
        batch.on_rollback.append(partial(node.set_own_revocation, node.own_revocation))
        node.set_own_revocation(own_revocation)

"""Let a CA that a restore replaced take its role back, which undoes a mistaken restore.

A reclaim is a restore from the machine's own ledger; see `cluster.failover.post_restore`. The hosts
have seen its identity revoked, and no revocation is ever undone, so it takes a new one. It differs
from a restore in three ways:

- Nothing is stored until it succeeds. A refusal or a restart leaves the machine stopped.
- No operator can overrule a running CA.
- The new identity follows from the old one, so that the successor can revoke it in advance, as it
  does at a theft or a rollover. Hosts of every release then refuse the machine.
"""

from collections.abc import Iterable

from broker.common.errors import ConflictError, MeshError, StorageError, WithheldError
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.keys import recovery_kit
from broker.server.authority.signing import trust
from broker.server.cluster.failover import fencing, post_restore, promotion
from broker.server.cluster.failover.live_ca_search import LiveCASearch
from broker.server.cluster.failover.state import FailoverState, PendingReclaim, RestoreMarker
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.logic import revocations
from broker.server.engine.node.state import NodeState
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.wire.codec import convert_error_to_reply
from broker.wire.events import RosterSyncRequested
from broker.wire.hosts.replacement import ServiceSteps
from broker.wire.hosts.roster import TrustBundleContents

RESTORE_HINT = Sentence(
    t"restore the newest backup on a new machine: {Command('certmesh backup restore FILE')}"
)


def require_possible(failover: FailoverState) -> TrustBundleContents:
    """Return the successor's newest trust bundle, unless what is known forbids a reclaim.

    Only the poll judges whether the successor is running, as it may just have been switched off.

    Raises:
        ConflictError: No restore has replaced this machine.
        WithheldError: The hosts would refuse this machine.
    """
    node = failover.node
    body = fencing.read_bundle(node)
    if body is None or not node.is_replaced:
        raise ConflictError(
            f"{node.host} does not know of a restore that has replaced it",
            hint=t"to see what it needs: {Command('certmesh status')}",
        )
    if node.ledger.is_shared:
        raise WithheldError(
            f"{node.host} cannot take its role back, because its ledger is in PostgreSQL",
            hint=t"run {Command('certmesh backup create')} here, and restore that file on a new "
            t"machine",
        )
    _require_not_barred(node, body)
    return body


def _require_not_barred(
    node: NodeState, body: TrustBundleContents, host_pins: Iterable[str] = ()
) -> None:
    """A successor on release 0.6.0 bars nothing, but its rollover still shows in the roots."""
    assert node.membership is not None
    new_id = revocations.make_reclaim_id(node.membership.member_id)
    trusted = trust.get_root_fingerprints(trust.read_from_membership(node.membership))
    pins = {body.pin, *map(compute_sha256_fingerprint, body.roots), *host_pins}
    is_barred = revocations.is_member_revoked(new_id, body, revocations.RememberedRevocations())
    if is_barred or not pins <= set(trusted):
        raise WithheldError(
            f"the hosts refuse {node.host}, because a theft was reported or a CA rollover has "
            "begun since it was replaced",
            hint=RESTORE_HINT,
        )
    if recovery_kit.is_revoked(node, node.require_key_holder_role().recovery_key):
        raise WithheldError(
            f"the recovery kit of {node.host} has been replaced since the restore",
            hint=RESTORE_HINT,
        )


def _build_running_error(node: NodeState, host: str, evidence: str) -> WithheldError:
    hint: Wording = (
        "if that machine was restored by mistake, switch it off, and repeat this command"
    )
    if host != node.host:
        hint = Sentence(
            t"use {host}; if it is not the primary, "
            t"{Command('certmesh standby promote', on='that host')}"
        )
    return WithheldError(f"the mesh still has a CA: {evidence}", hint=hint)


def start(
    failover: FailoverState,
    batch: Batch,
    pending: PendingReclaim,
    services: tuple[ServiceSteps, ...],
    now_ms: Millis,
    now: UnixSeconds,
) -> None:
    """Begin to poll the hosts. `finish_if_decided` then answers the operator."""
    node = failover.node
    head = failover.ledger.head
    body = fencing.read_bundle(node)
    assert body is not None
    mark = RestoreMarker(now, now, node.host, "", head.term, head.sequence, services=services)
    failover.reclaim = pending
    batch.on_rollback.append(lambda: _cancel(failover, pending))
    restore = post_restore.start_post_restore_poll(failover, mark, is_reclaim=True)
    restore.poll.add_bundle(body)
    restore.poll.search = LiveCASearch(now_ms)
    for holder in body.key_holders:
        restore.poll.search.look_for(holder.endpoint)
    batch.publish(RosterSyncRequested())


def finish_if_decided(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    """Once the hosts have been polled, resume as the primary or tell the operator why not."""
    pending = failover.reclaim
    restore = failover.restored
    if pending is None or restore is None:
        return
    if pending.request_id not in failover.core.waiting:
        _cancel(failover, pending)  # the operator has been told that it timed out
        return
    if restore.poll.decision_on_resuming_as_primary == "asking":
        return
    try:
        _require_poll_allows(failover, pending)
    except MeshError as error:
        _cancel(failover, pending)
        failover.core.resolve_deferred_reply(pending.request_id, convert_error_to_reply(error))
        return
    failover.reclaim = None
    batch.on_rollback.append(lambda: _fail(failover, pending))
    fencing.lift(failover, batch)
    post_restore.resume_as_primary(failover, batch, pending.operator, now_ms)
    promotion.allow_changes_while_isolated(failover, batch)
    reply = pending.on_resumed(batch, restore.poll.unresponsive_hosts)
    batch.after_commit.append(
        lambda: failover.core.resolve_deferred_reply(pending.request_id, reply)
    )


def _require_poll_allows(failover: FailoverState, pending: PendingReclaim) -> None:
    node = failover.node
    body = fencing.read_bundle(node)
    assert failover.restored is not None
    poll = failover.restored.poll
    assert body is not None
    assert poll.search is not None
    _require_not_barred(node, body, poll.search.pins)
    if poll.live_ca is not None:
        raise _build_running_error(node, poll.live_ca.host, poll.live_ca.describe())
    if poll.decision_on_resuming_as_primary == "led":
        raise _build_running_error(node, poll.newest.primary, poll.status_text)
    if poll.others and poll.unresponsive_hosts == poll.others and not pending.force:
        raise WithheldError(
            f"no other host answers, so {node.host} may be cut off from a CA that is running",
            hint="start one of them, and repeat this command; if all are gone, add --force",
        )


def _cancel(failover: FailoverState, pending: PendingReclaim) -> None:
    failover.reclaim = None
    failover.restored = pending.earlier_restore


def _fail(failover: FailoverState, pending: PendingReclaim) -> None:
    _cancel(failover, pending)
    error = StorageError("the ledger write failed; this host has not taken its role back")
    failover.core.resolve_deferred_reply(pending.request_id, convert_error_to_reply(error))

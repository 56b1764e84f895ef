"""Give a primary that was restored from a backup a new member ID under its old name.

Another node may have revoked the old ID, for example when the lost machine rejoined, and a
split-brain merge can bring in that revocation at any time. The restore revokes the old ID itself,
so such a revocation is harmless. The old machine's disk, should it turn up, also holds only a
revoked identity.
"""

from msgspec.structs import replace

from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.server.cluster.failover import displaced
from broker.server.cluster.failover.state import FailoverState, RestoreMarker, RestoreProgress
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.endpoints import build_local_endpoint, get_mesh_domain
from broker.server.engine.node.logic.revocations import (
    MEMBER_KIND,
    NO_EXPIRY,
    RevocationEvidence,
    make_key,
    make_reclaim_id,
)
from broker.server.engine.node.membership import write_membership
from broker.wire.ids import Hex
from broker.wire.journal.facts import RESTORE_METHOD, MemberJoined, MemberRevoked

ACTOR = "restore"


def revoke_lost_namesake(
    failover: FailoverState, batch: Batch, evidence: RevocationEvidence, new_id: Hex
) -> tuple[str, ...]:
    """Add to `evidence` a key holder that took this node's name after the backup, and describe it.

    A merge would revoke it too, but no journal that has its enrollment may be left. It has `new_id`
    itself if this machine has reclaimed its role before, and was then rolled back.
    """
    node = failover.node
    bundle = failover.node.mesh_view.bundle
    if bundle is None:
        return ()
    for holder in bundle.key_holders:
        is_unknown = holder.member_id != new_id and node.ledger.member(holder.member_id) is None
        if holder.endpoint.host == node.host and is_unknown:
            evidence.add({make_key(MEMBER_KIND, holder.member_id): NO_EXPIRY})
            displaced.remember(node, batch, holder, bundle.pin)
            return (f"the key holder that took the name {node.host} meanwhile",)
    return ()


def choose_member_id(failover: FailoverState, restore: RestoreProgress) -> Hex:
    """Return the ID under which this node resumes, or "" if it keeps its own."""
    assert failover.node.membership is not None
    if restore.is_reclaim:
        return make_reclaim_id(failover.node.membership.member_id)
    return "" if restore.mark.rolled_back else failover.core.random_bytes(16).hex()


def reenroll_self_with_new_member_id(
    failover: FailoverState, batch: Batch, restore: RestoreProgress, actor: str
) -> None:
    """Journal the revocation of this node's old identity and its enrollment under the new one."""
    membership = failover.node.membership
    assert membership is not None
    before = failover.ledger.member(membership.member_id)
    assert before is not None, "a backup must contain its own node"
    reason = f"the host was {restore.cause}, with a new identity"
    batch.append(MemberRevoked(before.member_id, before.host, reason, "rejoined"), actor)
    endpoint = build_local_endpoint(failover.node, get_mesh_domain(membership))
    old_endpoint = before.endpoint
    joined = MemberJoined(
        member_id=restore.mark.member_id,
        host=before.host,
        sans=before.sans,
        role="primary",
        endpoint=replace(endpoint, host=old_endpoint.host, server_name=old_endpoint.server_name),
        method=RESTORE_METHOD,
    )
    batch.append(joined, actor)
    batch.after_commit.append(lambda: save_new_member_id_to_membership_file(failover))


def save_new_member_id_to_membership_file(failover: FailoverState) -> None:
    """Write the new member ID to `membership.json`. Retried at each start until it succeeds."""
    restore = failover.restored
    membership = failover.node.membership
    if (
        restore is None
        or membership is None
        or not _is_new_member_id_not_yet_saved(restore.mark, membership.member_id)
    ):
        return
    updated = replace(membership, member_id=restore.mark.member_id)
    failover.node.update_membership(updated)
    try:
        write_membership(failover.paths, updated)
    except OSError as error:
        log(EventName.STORAGE_FAILED, detail=f"cannot save this host's new identity: {error}")


def _is_new_member_id_not_yet_saved(mark: RestoreMarker, member_id: Hex) -> bool:
    """Return whether a finished restore assigned a new member ID that is not in use yet."""
    return mark.settled and bool(mark.member_id) and member_id == mark.was

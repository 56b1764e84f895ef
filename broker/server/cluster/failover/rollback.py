"""Notice that this primary's data was rolled back, and recover as after a restore.

A VM or file system snapshot, or a copied home directory, leaves no restore marker. The evidence is
a journal head that this node once signed, that a member still has, and that is missing from the
journal. The node then stops serving, sets the marker itself and polls the members; see
`cluster.failover.post_restore`. It keeps its identity, because it is still the same machine.

The recovery is canceled if another key holder has the missing entries or has led since. The
election and the merge then lose nothing.

A restored PostgreSQL database rolls back every key holder at once, so no merge can return the
entries. Whichever node holds the lease recovers, even if an earlier primary signed the head.
"""

from broker.common.errors import MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.failover.gossip import verify_journal_head
from broker.server.cluster.failover.post_restore import LOCAL_RESTORED, start_post_restore_poll
from broker.server.cluster.failover.state import FailoverState, RestoreMarker
from broker.server.cluster.failover.takeover import (
    apply_election_effects,
    feed_peer_message_to_election,
)
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.logic.revocations import MEMBER_KIND, make_key
from broker.server.rules.failover_election.inputs import PeerObservation
from broker.wire.cluster.signed_statements import JournalHeadPosition, SignedStatementGossip
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.events import RosterSyncRequested


def recover_if_peer_saw_lost_journal_head(
    failover: FailoverState,
    batch: Batch,
    gossip: SignedStatementGossip,
    now_ms: Millis,
    now: UnixSeconds,
) -> None:
    """Start rollback recovery if a member proves that this primary has lost journal entries.

    The proof is a signed journal head, relayed in `gossip`, that is missing from this journal.
    """
    if gossip.head is None:
        return
    try:
        head = verify_journal_head(failover, gossip.head)
    except MeshError:
        return
    start_recovery_if_journal_rolled_back(failover, batch, head, now_ms, now)


def check_inherited_head(
    failover: FailoverState, batch: Batch, now_ms: Millis, now: UnixSeconds
) -> None:
    """Start recovery if the shared database lacks the head that this node knew before its term.

    Members may never report that head, because the new term's head replaces it.
    """
    head = failover.gossip.inherited_head
    if head is None or not failover.node.is_active_primary:
        return
    failover.gossip.inherited_head = None
    batch.on_rollback.append(lambda: setattr(failover.gossip, "inherited_head", head))
    gossip = SignedStatementGossip(head=head)
    recover_if_peer_saw_lost_journal_head(failover, batch, gossip, now_ms, now)


def start_recovery_if_journal_rolled_back(
    failover: FailoverState,
    batch: Batch,
    head: JournalHeadPosition,
    now_ms: Millis,
    now: UnixSeconds,
) -> None:
    """Stop serving and poll the members if this primary has lost the verified journal head."""
    node = failover.node
    ledger = failover.ledger
    before = failover.restored
    if node.role != "primary" or node.hold_reason():
        return
    if not _should_have_entry(failover, head):
        return
    if ledger.has_journal_entry_including_merged(head.sequence, head.hash):
        return
    if _other_key_holder_has_lost_entries(failover, head.term, head.sequence):
        return
    mark = RestoreMarker(
        at=now,
        created_at=now,
        host=node.host,
        digest="",
        term=head.term,
        sequence=head.sequence,
        rolled_back=True,
        previous=b"" if before is None else encode_untagged_struct(before.mark),
    )
    batch.set_node_local_value(LOCAL_RESTORED, encode_untagged_struct(mark))
    batch.on_rollback.append(lambda: setattr(failover, "restored", before))
    start_post_restore_poll(failover, mark)
    assert node.election is not None
    detail = f"other hosts saw row {head.sequence} of term {head.term}, which this host has lost"
    log(EventName.AUDIT_BROKEN, term=head.term, sequence=head.sequence, detail=detail)
    apply_election_effects(failover, batch, node.election.suspend(detail, now_ms), now_ms)
    batch.publish(RosterSyncRequested())


def cancel_superseded_recovery(failover: FailoverState, batch: Batch, now_ms: Millis) -> None:
    """Cancel rollback recovery if another CA node has the lost entries or has been primary since.

    The election then decides which node is the primary.
    """
    restore = failover.restored
    membership = failover.node.membership
    if restore is None or membership is None or restore.mark.settled:
        return
    mark = restore.mark
    newest = restore.poll.newest
    if not mark.rolled_back:
        return
    was_replaced = (
        newest.primary != failover.node.host
        or failover.node.get_remote_primary_endpoint() is not None
        or make_key(MEMBER_KIND, membership.member_id) in restore.poll.evidence.revocations
    )
    if not (was_replaced or _other_key_holder_has_lost_entries(failover, mark.term, mark.sequence)):
        return
    batch.set_node_local_value(LOCAL_RESTORED, mark.previous)
    batch.on_rollback.append(lambda: setattr(failover, "restored", restore))
    failover.restored = None
    if mark.previous:
        start_post_restore_poll(failover, decode_untagged_struct(mark.previous, RestoreMarker))
    observation = PeerObservation(failover.node.host, term=newest.term)
    if was_replaced:
        feed_peer_message_to_election(failover, batch, observation, SignedStatementGossip(), now_ms)
    batch.publish(RosterSyncRequested())


def _should_have_entry(failover: FailoverState, head: JournalHeadPosition) -> bool:
    """Return whether only an unnoticed rollback could explain the absence of this entry."""
    ledger = failover.ledger
    if head.term >= ledger.term:
        return head.primary == failover.node.host
    return ledger.is_shared and head.term >= ledger.get_last_recovery_term()


def _other_key_holder_has_lost_entries(failover: FailoverState, term: int, sequence: int) -> bool:
    """Return whether another CA node's journal ends at or after (`term`, `sequence`).

    Its last entry must also be missing from this journal.
    """
    return not failover.ledger.is_shared and any(
        (report.version_term, report.sequence) >= (term, sequence)
        and not failover.ledger.has_journal_entry_including_merged(report.sequence, report.hash)
        for report in failover.role_reports.values()
    )

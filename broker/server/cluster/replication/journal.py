"""Handlers that serve journal entries, install them on a standby, and merge diverged ones."""

from msgspec.structs import replace

from broker.common import errors
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import Millis
from broker.server.authority.keys import machine_key
from broker.server.authority.keys.rollover_keys import get_fingerprint_of_ca_to_fetch
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing import former_membership
from broker.server.cluster.failover import member_queries, twins
from broker.server.cluster.failover.gossip import verify_journal_head
from broker.server.cluster.failover.handover import finish_handover
from broker.server.cluster.failover.role import sync_role_with_roster
from broker.server.cluster.failover.state import FailoverState
from broker.server.cluster.failover.takeover import promote_to_primary
from broker.server.cluster.replication import long_poll
from broker.server.cluster.replication.logic import pages
from broker.server.cluster.replication.logic.conflict_resolution import UnreplicatedEntry
from broker.server.cluster.replication.state import JournalLongPoll, ReplicationState
from broker.server.cluster.replication.unreplicated_entries import (
    mark_entries_merged_by_new_primary,
    merge_entries,
    read_next_unreplicated_entries_page,
)
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import peer_auth
from broker.server.ledger.journal.pages import (
    build_rows_from_replicated_entries,
    get_journal_position,
)
from broker.server.ledger.rows import JournalRow
from broker.server.rules.failover_election.phases import PromoteEffect
from broker.server.rules.pki import key_transfer
from broker.wire.base import Ack
from broker.wire.cluster import replication as wire
from broker.wire.events import BundleChanged, RosterChanged
from broker.wire.ids import Service
from broker.wire.journal.facts import MergeConflict, RecordMergedFromFormerPrimary
from broker.wire.node import NodeEndpoint

RESUBMIT_DELAY_MS = 5_000
"""Resubmit orphans after this delay, in case the primary died before replicating them."""


@handler(by=Service.GATEWAY)
def serve_journal_entries_to_standby(
    replication: ReplicationState, batch: Batch, caller: Caller, request: wire.ReadJournal
) -> wire.JournalPageReply | DeferredReply:
    """Return the journal entries that a standby lacks, or long-poll for the next commit."""
    holder = peer_auth.authorize_key_holder(replication.node, batch, caller, request.peer)
    if replication.node.handover is None:
        replication.node.require_active_primary_role()
    if replication.ledger.is_shared:
        raise errors.ConflictError(
            f"this mesh uses a shared database, but {holder.host} is not configured to use it",
            hint="set broker.database on that host to the same value as on "
            f"{replication.node.host}",
        )
    common_position = long_poll.record_follower_position(
        replication, holder.host, request.locator, caller.now_ms
    )
    finish_handover(replication.failover, batch, caller.now_ms)
    timeout_ms = min(request.wait_ms, replication.settings.failover.grace.ms // 3)
    if (
        common_position.sequence < replication.ledger.head.sequence
        or not timeout_ms
        or not replication.node.is_active_primary
    ):
        return long_poll.read_journal_page_after_position(replication, common_position, caller.now)
    until_ms = caller.now_ms + timeout_ms
    long_poll.register_journal_long_poll(
        replication, caller.request_id, JournalLongPoll(holder.host, request.locator, until_ms)
    )
    replication.core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


@handler(by=Service.ROSTER_SYNC)
def get_next_replication_task(
    replication: ReplicationState, batch: Batch, caller: Caller, _request: wire.GetRosterSyncPlan
) -> wire.RosterSyncPlan:
    """Return the next fetch or submit task for this node's roster-sync worker."""
    failover = replication.failover
    node = replication.node
    if node.is_cut_off and node.membership is not None:
        return _plan_without_database(node, caller.now_ms)
    sync_role_with_roster(failover, batch, caller.now_ms)
    if failover.restored is not None and failover.restored.promotion_blocked_reason:
        return wire.RosterSyncPlan("collect", reason=failover.restored.promotion_blocked_reason)
    if member_queries.has_pending_fetches(failover) or failover.replacement_poll.due:
        return wire.RosterSyncPlan("collect", reason="a member may know of lost revocations")
    if node.membership is None:
        return wire.RosterSyncPlan("none", reason="no mesh")
    if reason := _explain_not_following(failover):
        return wire.RosterSyncPlan("none", reason=reason)
    source = node.get_remote_primary_endpoint()
    if source is None and node.role == "member" and node.mesh_view.bundle is None:
        # Offline since joining, so the only known node is the one it joined through.
        source = node.membership.primary
    if source is None:
        return wire.RosterSyncPlan("none", reason="no primary is known")
    plan = (
        _plan_standby_sync(replication, source, caller.now_ms) if node.role == "standby" else None
    )
    plan = plan or _plan_member_sync(replication, source)
    former_membership.recall_revocations(replication.authority, batch)
    view = node.mesh_view
    has_report = view.revocations.proofs or view.is_bundle_requested or view.is_bundle_offered
    if not has_report or replication.ledger.count_unreplicated_entries():
        return plan  # a former primary returns its journal entries instead of a proof
    return replace(
        plan,
        report=revocation_memory.pick_proof_for_primary(node, caller.now_ms),
        retry_report=True,
    )


def _explain_not_following(failover: FailoverState) -> str:
    return (
        "this is the primary" if failover.node.role == "primary" else twins.explain_hold(failover)
    )


def _plan_without_database(node: NodeState, now_ms: Millis) -> wire.RosterSyncPlan:
    """Follow the other key holders as a member does, even if this node was the primary."""
    if not node.list_other_ca_key_holders():
        return wire.RosterSyncPlan("none", reason="no other key holder is known")
    primary = node.mesh_view.primary
    if primary is None or primary.host == node.host:
        return wire.RosterSyncPlan("bundle")
    proof = revocation_memory.pick_proof_for_primary(node, now_ms)
    return wire.RosterSyncPlan("bundle", primary, report=proof)


def _plan_standby_sync(
    replication: ReplicationState, source: NodeEndpoint, now_ms: Millis
) -> wire.RosterSyncPlan | None:
    """Return a standby's next replication task, or None if it has no standby-only work."""
    is_replicating = not replication.ledger.is_shared
    if (
        is_replicating
        and replication.ledger.count_unreplicated_entries()
        and now_ms >= replication.resubmit_at_ms
    ):
        page = pages.pack_unreplicated_entries(read_next_unreplicated_entries_page(replication))
        proof = machine_key.sign_with_machine_key(replication.authority, "adopt", page)
        return wire.RosterSyncPlan("return", source, orphans=page, proof=proof)
    if pin := get_fingerprint_of_ca_to_fetch(replication.authority, now_ms):
        return _plan_ca_key_fetch(replication, source, pin)
    return (
        wire.RosterSyncPlan("follow", source, locator=replication.ledger.sample_journal_positions())
        if is_replicating
        else None
    )


def _plan_member_sync(replication: ReplicationState, source: NodeEndpoint) -> wire.RosterSyncPlan:
    """Return the next task for a node that is not a standby."""
    if replication.node.mesh_view.key_taken:
        # The next bundle should list this node as a standby. If not, it requests the key again.
        replication.node.mesh_view.key_taken = False
        return wire.RosterSyncPlan("bundle", source)
    if replication.node.mesh_view.nominated:
        return _plan_ca_key_fetch(replication, source)
    return wire.RosterSyncPlan("bundle", source)


def _plan_ca_key_fetch(
    replication: ReplicationState, source: NodeEndpoint, pin: str = ""
) -> wire.RosterSyncPlan:
    """Return the sync task that fetches the key of the CA `pin`; "" means the active CA."""
    public = get_or_create_transfer_key(replication, pin).public
    proof = machine_key.sign_with_machine_key(replication.authority, "accept", public, pin.encode())
    holder_key = machine_key.get_or_create_public_key(replication.authority)
    return wire.RosterSyncPlan(
        "accept", source, public_key=public, pin=pin, proof=proof, holder_key=holder_key
    )


@handler(by=Service.ROSTER_SYNC)
def append_replicated_journal_page(
    replication: ReplicationState, batch: Batch, caller: Caller, request: wire.InstallJournalPage
) -> wire.JournalPageApplied:
    """Append the primary's entries to the journal, setting divergent local entries aside.

    Raises:
        ClaimRejectedError: The page's head is not signed by this mesh's CA.
        MalformedMessageError: The entries do not match the signed head.
        ForkedError: The journals diverge within one term.
        NotPrimaryError: The page is not from the primary that this node follows.
    """
    leader = replication.node.get_remote_primary_endpoint()
    if replication.node.role != "standby" or leader is None or request.source != leader.host:
        raise errors.NotPrimaryError(f"{request.source} is not the primary that this host follows")
    if replication.rejecting_since_ms is None:
        replication.rejecting_since_ms = caller.now_ms  # cleared below, unless something raises
    page = pages.decompress_journal_page(request.page)
    rows = build_rows_from_replicated_entries(page.after, page.lines)
    _verify_signed_head_matches_page(replication, page, rows)
    if request.asked_after != replication.ledger.head.hash:
        # The page was requested for an earlier head. Do not mistake a late reply for a fork.
        return wire.JournalPageApplied(replication.ledger.head.sequence, page.behind, 0)
    shared = replication.ledger.count_leading_rows_already_stored(rows)
    common = get_journal_position(rows[shared - 1]) if shared else page.after
    orphaned = 0
    if common.sequence < replication.ledger.head.sequence:
        orphaned = _set_aside_divergent_entries(replication, batch, common)
    new_rows = rows[shared:]
    if new_rows:
        batch.store_replicated_journal_entries(new_rows)
        batch.publish(RosterChanged(replication.ledger.head.term, replication.ledger.head.sequence))
        batch.publish(BundleChanged(replication.ledger.get_last_bundle_change_sequence()))
    replication.behind = page.behind
    replication.rejecting_since_ms = None
    if not page.behind:
        mark_entries_merged_by_new_primary(replication, batch)
    sync_role_with_roster(replication.failover, batch, caller.now_ms)
    return wire.JournalPageApplied(
        replication.ledger.head.sequence, page.behind, len(new_rows), orphaned
    )


@handler(by=Service.GATEWAY, remembered=True)
def merge_unreplicated_entries(
    replication: ReplicationState,
    batch: Batch,
    caller: Caller,
    request: wire.MergeUnreplicatedEntries,
) -> wire.MergeUnreplicatedEntriesReply:
    """Merge the journal entries that a former primary wrote but never replicated.

    Raises:
        BadCredentialError: The request is not signed with the key holder's machine key.
    """
    holder = peer_auth.authorize_key_holder(replication.node, batch, caller, request.peer)
    replication.node.require_active_primary_role()
    _require_machine_key_signature(replication, holder, request)
    orphans = [
        UnreplicatedEntry.from_submitted_entry(line)
        for line in pages.unpack_unreplicated_entries(request.page).lines
    ]
    _advance_term_past_merged_entries(replication, batch, caller, orphans)
    facts = merge_entries(replication, batch, orphans, holder.host)
    adopted = sum(1 for fact in facts if isinstance(fact, RecordMergedFromFormerPrimary))
    conflicts = sum(1 for fact in facts if isinstance(fact, MergeConflict))
    if adopted:
        log(EventName.MERGE_ADOPTED, source=holder.host, rows=adopted, conflicts=conflicts)
        batch.publish(BundleChanged(replication.ledger.get_last_bundle_change_sequence()))
    return wire.MergeUnreplicatedEntriesReply(adopted, len(orphans) - adopted, conflicts)


def _require_machine_key_signature(
    replication: ReplicationState, holder: NodeEndpoint, request: wire.MergeUnreplicatedEntries
) -> None:
    """Require that journal entries submitted for merging are signed with the sender's machine key.

    A key holder's certificate alone is not enough.

    Rows determine membership, and an attacker with a stolen CA key can issue such a certificate. A
    standby with no recorded machine key runs an earlier release and is trusted until a rollover
    starts.
    """
    member = replication.ledger.member_by_host(holder.host)
    if member is None:
        raise errors.NotAMemberError(f"{holder.host} is not a known host")
    if member.holder_key or replication.node.rollover() is not None:
        machine_key.verify_machine_key_signature(
            replication.authority, member, "adopt", (request.page,), request.proof
        )


def _advance_term_past_merged_entries(
    replication: ReplicationState, batch: Batch, caller: Caller, orphans: list[UnreplicatedEntry]
) -> None:
    """Raise the election term above that of every entry merged from a former primary.

    New journal entries then take precedence over the merged ones.
    """
    election = replication.node.election
    assert election is not None
    newest = max((orphan.origin.term for orphan in orphans), default=0)
    if newest >= replication.ledger.term:
        cause = f"merged rows from term {newest}"
        term = max(newest, election.highest_term) + 1
        promote_to_primary(
            replication.failover, batch, PromoteEffect(term, cause, ""), caller.now_ms
        )


@handler(by=Service.ROSTER_SYNC)
def record_entries_merged(
    replication: ReplicationState, _batch: Batch, caller: Caller, request: wire.MarkEntriesMerged
) -> Ack:
    """Record which of this former primary's entries the new primary has merged.

    These are journal entries that were never replicated before a split brain. They stay pending
    until the merge has been replicated back to this node.
    """
    replication.submitted_orphans = pages.unpack_unreplicated_entries(request.page).lines
    replication.resubmit_at_ms = caller.now_ms + RESUBMIT_DELAY_MS
    return Ack()


def get_or_create_transfer_key(
    replication: ReplicationState, pin: str = ""
) -> key_transfer.EphemeralTransferKeyPair:
    """Return the ephemeral key for receiving a CA key. It is never written to disk."""
    if replication.transfer is None or replication.transfer.pin != pin:
        replication.transfer = key_transfer.generate_ephemeral_key_pair(pin)
    return replication.transfer


def _verify_signed_head_matches_page(
    replication: ReplicationState, page: wire.JournalPage, rows: list[JournalRow]
) -> None:
    """Verify that a page's signed journal head matches the last entry on the page."""
    head = verify_journal_head(replication.failover, page.head)
    last = wire.JournalPosition(rows[-1].sequence, rows[-1].hash.hex()) if rows else page.after
    if (head.sequence, head.hash) != (last.sequence, last.hash):
        raise errors.MalformedMessageError("the page's signed head does not match its last row")


def _set_aside_divergent_entries(
    replication: ReplicationState, batch: Batch, after: wire.JournalPosition
) -> int:
    """Set aside the local journal entries past `after`, to be merged by the new primary.

    Returns their number. Raises `ForkedError` unless a higher term exists.
    """
    election = replication.node.election
    assert election is not None
    own_term = replication.ledger.head.term
    if election.highest_term <= own_term:
        raise errors.ForkedError(
            f"the journals differ at row {after.sequence + 1} within term {own_term}",
            hint=t"two hosts wrote in the same term; {Command('certmesh audit verify', on='both')}",
        )
    orphaned = batch.truncate_journal_and_set_aside_entries(after)
    log(EventName.ROSTER_FORKED, after=after.sequence, orphaned=orphaned, term=own_term)
    return orphaned

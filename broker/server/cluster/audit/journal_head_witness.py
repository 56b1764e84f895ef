"""Detect lost or rewritten journal entries by having members remember the latest one.

Each member stores the newest signed journal head (position and hash) that it has seen on disk, so
it survives a restart and the loss of the primary. The stored head only moves forward. The primary
compares the heads that members report with its own journal and records any mismatch that outlasts a
grace period. A missing entry of an earlier term is a gap; see `engine.peers.gaps`.
"""

from functools import partial

from broker.common.errors import LedgerDamagedError, MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.audit.head_check import JournalHeadMismatch, pick_newest_journal_head
from broker.server.cluster.audit.state import AuditState
from broker.server.cluster.failover import recovery_reviews
from broker.server.cluster.failover.gossip import verify_journal_head
from broker.server.engine.core.batch import Batch
from broker.server.engine.peers import former_primaries, gaps
from broker.server.ledger.features.gaps import Head
from broker.server.ledger.rows import MemberRow
from broker.server.rules.failover_election.inputs import JournalTermAndSequence
from broker.wire.cluster.signed_statements import JournalHeadPosition, SignedJournalHead
from broker.wire.codec import decode_untagged_struct, encode_untagged_struct
from broker.wire.journal.facts import JournalHeadMismatchDetected
from broker.wire.journal.records.failover import GAP_ACTOR

LOCAL_WITNESS = "witness"
PERSIST_INTERVAL_MS = 60_000
"""Minimum interval between writes of the head. The stored bundle also contains a head."""
MISMATCH_GRACE_PERIODS = 2
"""Grace periods to wait before confirming a mismatch. A former primary merges within one."""
MISMATCH_ROW_INTERVAL_MS = 10_000
"""Minimum interval between `JournalHeadMismatchDetected` rows, since reports may be false.
"""


def get_newest_seen_journal_head(audit: AuditState) -> JournalHeadPosition | None:
    """Return the newest signed journal head that this node has seen."""
    bundle = audit.node.mesh_view.bundle
    return pick_newest_journal_head(
        (_verify_gossiped_head(audit), bundle.head if bundle is not None else None)
    )


def pick_head_to_report(audit: AuditState) -> JournalHeadPosition | None:
    """Return the head for a heartbeat: the newest, unless the last of a term is still unreported.

    A member can learn of a new term before it reaches the new primary, which needs that head to
    tell whether it has lost anything.
    """
    newest = get_newest_seen_journal_head(audit)
    held = audit.head_to_report
    if audit.node.role != "member" or not (held and newest and held.term < newest.term):
        audit.head_to_report = newest
    return audit.head_to_report


def mark_head_reported(audit: AuditState) -> None:
    audit.head_to_report = get_newest_seen_journal_head(audit)


def save_newest_seen_journal_head(audit: AuditState, batch: Batch, now_ms: Millis) -> None:
    """Persist the newest signed head so that it survives a restart."""
    signed = audit.failover.gossip.head
    head = _verify_gossiped_head(audit)
    if signed is None or head is None or head.hash == audit.failover.gossip.kept_hash:
        return
    if not audit.core.write_limiter.allow(LOCAL_WITNESS, now_ms, PERSIST_INTERVAL_MS):
        return
    batch.set_node_local_value(LOCAL_WITNESS, encode_untagged_struct(signed))
    batch.after_commit.append(lambda: setattr(audit.failover.gossip, "kept_hash", head.hash))
    batch.on_rollback.append(lambda: audit.core.write_limiter.reset(LOCAL_WITNESS))


def load_saved_journal_head(audit: AuditState) -> None:
    """Load the stored journal head at startup, so that an older head is not accepted as new."""
    failover = audit.failover
    raw = audit.ledger.get_local_value(LOCAL_WITNESS)
    if raw is None:
        return
    try:
        signed = decode_untagged_struct(raw, SignedJournalHead)
        head = verify_journal_head(failover, signed)
    except MeshError as error:
        log(
            EventName.CLAIM_REJECTED,
            sender=audit.node.host,
            detail=f"rejected the stored journal head: {error.detail}",
        )
        return
    failover.gossip.head = signed
    failover.gossip.kept_hash = head.hash
    failover.gossip.head_version = JournalTermAndSequence(head.term, head.sequence)


def compare_member_head(
    audit: AuditState,
    member: MemberRow,
    head: JournalHeadPosition | None,
    now_ms: Millis,
    now: UnixSeconds,
) -> bool:
    """On the primary, return whether the newest journal entry a member has seen is missing here."""
    if head is None or not head.hash or audit.node.role != "primary":
        return False
    is_present = _journal_contains_head(audit, head)
    if is_present:
        audit.witnesses.record_matching_head(member.member_id, member.host, head, now)
    elif is_present is not None and audit.witnesses.add_mismatch(member.host, head, now_ms):
        log(
            EventName.AUDIT_BROKEN,
            level="warning",
            host=member.host,
            term=head.term,
            sequence=head.sequence,
            detail="the member witnessed a row that is not in this journal; will check again later",
        )
    return is_present is False and not _was_lost_in_restore(audit, head)


def record_lasting_mismatches(audit: AuditState, batch: Batch, now_ms: Millis) -> None:
    """Record journal head mismatches that outlasted the grace period. Called on each tick."""
    if not audit.node.is_active_primary:
        return
    tracker = audit.witnesses
    grace_ms = MISMATCH_GRACE_PERIODS * audit.settings.failover.grace.ms
    for mismatch in tracker.list_confirmed_mismatches():
        if mismatch.head.term < audit.ledger.term:
            _open_gap(audit, batch, mismatch)
            tracker.confirm_or_drop_mismatch(mismatch, confirmed=False)
    for mismatch in tracker.list_mismatches_past_grace(now_ms, grace_ms):
        head = mismatch.head
        if (is_present := _journal_contains_head(audit, head)) is None:
            continue
        if is_present or _was_lost_in_restore(audit, head):
            tracker.confirm_or_drop_mismatch(mismatch, confirmed=False)
            continue
        if not audit.core.write_limiter.allow("broken", now_ms, MISMATCH_ROW_INTERVAL_MS):
            return
        local_hash = audit.ledger.get_row_hash_at_sequence(head.sequence)
        is_in_gap = _open_gap(audit, batch, mismatch)
        batch.append(
            JournalHeadMismatchDetected(mismatch.host, head.sequence, local_hash, head.hash),
            GAP_ACTOR if is_in_gap else "broker",
        )
        tracker.confirm_or_drop_mismatch(mismatch, confirmed=not is_in_gap)
        batch.on_rollback.append(partial(_mark_head_mismatch_unrecorded, audit, mismatch))
        log(EventName.AUDIT_BROKEN, host=mismatch.host, sequence=head.sequence, there=head.hash)


def _open_gap(audit: AuditState, batch: Batch, mismatch: JournalHeadMismatch) -> bool:
    """Leave a missing entry of an earlier term to its gap record, and return whether it is one."""
    head = Head(mismatch.head.term, mismatch.head.sequence, mismatch.head.hash)
    succession = former_primaries.find_succession(audit.ledger, head.term)
    if succession is None or _journal_contains_head(audit, mismatch.head):
        return False
    evidence = recovery_reviews.describe_head(mismatch.host, head)
    gaps.open_once(audit.ledger, batch, succession, evidence, head)
    return True


def _was_lost_in_restore(audit: AuditState, head: JournalHeadPosition) -> bool:
    """Return whether the entry is newer than the restored backup, and so no sign of tampering."""
    restore = audit.failover.restored
    if restore is None or restore.mark.rolled_back:
        return False
    return restore.was_head_lost_in_restore(head)


def _journal_contains_head(audit: AuditState, head: JournalHeadPosition) -> bool | None:
    """Return whether the journal has the entry `head` names, or None if its archive is damaged."""
    try:
        return audit.ledger.has_journal_entry_including_merged(head.sequence, head.hash)
    except LedgerDamagedError as error:
        audit.damage = error.detail
        return None


def _mark_head_mismatch_unrecorded(audit: AuditState, mismatch: JournalHeadMismatch) -> None:
    """Mark a journal head mismatch as unrecorded again after its transaction rolled back."""
    audit.witnesses.mark_mismatch_unconfirmed(mismatch)
    audit.core.write_limiter.reset("broken")


def _verify_gossiped_head(audit: AuditState) -> JournalHeadPosition | None:
    """Return the signed journal head learned from other nodes; None if absent or invalid."""
    signed = audit.failover.gossip.head
    if signed is None:
        return None
    try:
        return verify_journal_head(audit.failover, signed)
    except MeshError:
        return None  # signed by an intermediate CA certificate that has since been replaced

"""Merge the journal entries that this node wrote as primary but never replicated.

After a split brain, they are submitted to the new primary.
"""

from collections.abc import Sequence
from itertools import dropwhile

from broker.common.errors import MalformedMessageError, UnknownKindError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis
from broker.server.authority.names import host_domain
from broker.server.authority.revocation import reviews
from broker.server.cluster.replication import withdrawals
from broker.server.cluster.replication.guest_conflicts import resolve_guest_conflicts
from broker.server.cluster.replication.logic import conflict_resolution
from broker.server.cluster.replication.state import ReplicationState
from broker.server.engine.core.batch import Batch
from broker.server.ledger.journal.pages import convert_row_to_replicated_entry
from broker.server.ledger.rows import JournalRow
from broker.wire.authority.recovery_kit import format_kit_id
from broker.wire.cluster.replication import UnreplicatedEntryBatch, UnreplicatedJournalEntry
from broker.wire.events import BundleChanged
from broker.wire.journal.facts import (
    AnyFact,
    ConflictSide,
    KitReplaced,
    MemberJoined,
    MergeConflict,
    PolicyChanged,
)

ACTOR = "failover"
LOG_INTERVAL_MS = 3_600_000
ORPHAN_BYTES_MAX = 65_536
"""Adoption resolves and applies each row, so small pages keep the event loop responsive."""
RENAMES_MAX = 100
JOIN_EVENTS = frozenset({"invite.used", "totp.step_used", "member.joined"})


def read_next_unreplicated_entries_page(replication: ReplicationState) -> UnreplicatedEntryBatch:
    """Return the next page of this former primary's entries to submit to the new primary.

    The page has the oldest unreplicated entries that have not been merged yet. It also includes
    later host renames, so that no member is revoked in a conflict over a name that another member
    has since given up.
    """
    ledger = replication.ledger
    page = [_convert_row_to_unreplicated_entry(row) for row in ledger.orphans(ORPHAN_BYTES_MAX)]
    # Keep a join on the page of its certificate, whose key shows whether the host repeated it.
    page = list(dropwhile(lambda entry: entry.line.event in JOIN_EVENTS, page[::-1]))[::-1] or page
    renames = [
        _convert_row_to_unreplicated_entry(row)
        for row in ledger.list_member_renames_awaiting_merge(RENAMES_MAX)
    ]
    # Add renames only after all revocations, since a revoked member's rename is irrelevant.
    if renames and page[-1].line.event != "member.revoked":
        page += _find_renames_missing_from_batch(replication, page, renames)
    return UnreplicatedEntryBatch(tuple(page))


def _find_renames_missing_from_batch(
    replication: ReplicationState,
    page: Sequence[UnreplicatedJournalEntry],
    renames: Sequence[UnreplicatedJournalEntry],
) -> list[UnreplicatedJournalEntry]:
    """Return the later host renames that must be added to a page of unreplicated entries."""
    joins = [line for line in page if line.line.event == "member.joined"]
    try:
        later = conflict_resolution.select_renames_for_unreplicated_page(
            map(conflict_resolution.UnreplicatedEntry.from_submitted_entry, joins),
            map(conflict_resolution.UnreplicatedEntry.from_submitted_entry, renames),
            lambda member_id: replication.ledger.member(member_id) is not None,
        )
    except MalformedMessageError, UnknownKindError:
        return []  # written by another release; the adopting node reports it
    missing = {orphan.origin.hash for orphan in later} - {line.hash for line in page}
    return [line for line in renames if line.hash in missing]


def _convert_row_to_unreplicated_entry(row: JournalRow) -> UnreplicatedJournalEntry:
    """Convert an unreplicated journal row to the form sent to the new primary."""
    return UnreplicatedJournalEntry(
        row.sequence, row.hash.hex(), convert_row_to_replicated_entry(row)
    )


def mark_entries_merged_by_new_primary(replication: ReplicationState, batch: Batch) -> None:
    """Mark this former primary's submitted entries as merged by the new primary.

    An entry is marked once its merged copy has been replicated back to this node.
    """
    submitted = replication.submitted_orphans
    if not submitted:
        return
    adopted = [
        line.hash
        for line in submitted
        if replication.ledger.contains_original_entry(
            conflict_resolution.UnreplicatedEntry.from_submitted_entry(line).origin
        )
    ]
    batch.mark_unreplicated_entries_merged([bytes.fromhex(row_hash) for row_hash in adopted])
    if len(adopted) == len(submitted):
        batch.after_commit.append(lambda: _clear_submitted_merge_entries(replication))


def merge_own_unreplicated_entries(
    replication: ReplicationState, batch: Batch, now_ms: Millis
) -> None:
    """Merge this node's own unreplicated entries after it has become the primary again."""
    if (
        not replication.node.is_active_primary
        or not replication.ledger.count_unreplicated_entries()
    ):
        return
    page = read_next_unreplicated_entries_page(replication)
    try:
        orphans = [
            conflict_resolution.UnreplicatedEntry.from_submitted_entry(line) for line in page.lines
        ]
        merge_entries(replication, batch, orphans, ACTOR)
    except (MalformedMessageError, UnknownKindError) as error:
        # Written by another release. Leave them in the archive table and keep running.
        if replication.core.error_throttle.allow("orphans", now_ms, LOG_INTERVAL_MS):
            log(
                EventName.ROSTER_REJECTED,
                detail=f"cannot merge this host's orphan rows: {error.detail}",
            )
        return
    batch.mark_unreplicated_entries_merged([bytes.fromhex(line.hash) for line in page.lines])
    log(EventName.MERGE_ADOPTED, source=replication.node.host, rows=len(page.lines))
    batch.publish(BundleChanged(replication.ledger.get_last_bundle_change_sequence()))


def merge_entries(
    replication: ReplicationState,
    batch: Batch,
    orphans: Sequence[conflict_resolution.UnreplicatedEntry],
    actor: str,
) -> Sequence[AnyFact]:
    """Merge a page of unreplicated entries, and return the records that were appended.

    Withdrawals are enforced before guests' name conflicts are resolved, so that nobody loses a name
    to a holder that it was taken from. Raises the errors of `plan_merge_of_unreplicated_entries`,
    before anything is written.
    """
    ledger = replication.ledger
    start = len(batch.facts)
    mesh = replication.node.require_key_holder_role()
    for fact in (
        *conflict_resolution.plan_merge_of_unreplicated_entries(orphans, ledger),
        *_make_rollover_conflict_reviews(replication, orphans),
    ):
        batch.append(fact, actor, any_level=True)
    # This includes entries merged before, in case a failover cut off their corrections.
    merged = [orphan.fact for orphan in orphans]
    withdrawals.reapply_after_merge(ledger, batch, mesh, merged, actor)
    resolve_guest_conflicts(ledger, batch, mesh, merged, actor)
    _add_missing_host_domain_names(replication, batch, merged, actor)
    _review_replaced_kits(replication, batch, orphans, actor)
    return batch.facts[start:]


def _review_replaced_kits(
    replication: ReplicationState,
    batch: Batch,
    orphans: Sequence[conflict_resolution.UnreplicatedEntry],
    actor: str,
) -> None:
    """Tell the operator which recovery kit to keep, if a former primary has made one."""
    ledger = replication.ledger
    for orphan in orphans:
        if isinstance(orphan.fact, KitReplaced):
            current = format_kit_id(ledger.get_replacement_kit())
            merged = format_kit_id(orphan.fact.recovery_key)
            sides = (
                ConflictSide(replication.node.host, batch.now, value=current),
                ConflictSide(orphan.origin.node, orphan.origin.at, value=merged),
            )
            reviews.open_merge_conflict_review(ledger, batch, "kit", merged, sides, (), actor)


def _add_missing_host_domain_names(
    replication: ReplicationState, batch: Batch, merged: Sequence[AnyFact], actor: str
) -> None:
    """Give the host domain to members that joined on the side of a partition that lacked it."""
    mesh = replication.ledger.mesh()
    joined = {fact.member_id for fact in merged if isinstance(fact, MemberJoined)}
    is_new = any(isinstance(f, PolicyChanged) and "host_domain" in f.changed for f in merged)
    if mesh is None or not mesh.policy.host_domain or not (joined or is_new):
        return
    changes = host_domain.plan_change(replication.ledger, mesh, "", batch.now).changes
    plan = host_domain.HostDomainChange(
        tuple(c for c in changes if is_new or c[0].member_id in joined)
    )
    host_domain.apply_plan(replication.authority, batch, plan, actor)


def _make_rollover_conflict_reviews(
    replication: ReplicationState, orphans: Sequence[conflict_resolution.UnreplicatedEntry]
) -> tuple[MergeConflict, ...]:
    """Return new reviews for unreplicated CA rollover steps that conflict with this ledger."""
    ledger = replication.ledger
    row = replication.node.rollover()

    def get_rollover_phase(pin: str) -> str | None:
        rollover = ledger.find_rollover_by_new_root_pin(pin)
        return rollover.phase if rollover is not None else None

    new_orphans = [
        orphan for orphan in orphans if not ledger.contains_original_entry(orphan.origin)
    ]
    reviews = conflict_resolution.find_ca_rollover_conflicts(
        new_orphans, get_rollover_phase, row.pin if row is not None else ""
    )
    return tuple(review for review in reviews if not ledger.has_review(review.review_id))


def _clear_submitted_merge_entries(replication: ReplicationState) -> None:
    replication.submitted_orphans = ()
    replication.resubmit_at_ms = 0

"""Questions about a `MergeEntrySet`, which tests use as the model of a merged ledger."""

from collections.abc import Iterable, Mapping, Sequence

from broker.server.cluster.replication.logic import merge
from broker.server.cluster.replication.logic.conflict_resolution import (
    ConflictResolution,
    UnreplicatedEntry,
)
from broker.wire.codec import encode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.logical_timestamps import LogicalTimestamp


def make_entry_set(entries: Iterable[merge.Entry]) -> merge.MergeEntrySet:
    return merge.MergeEntrySet(frozenset(entries))


def merge_entry_sets(left: merge.MergeEntrySet, right: merge.MergeEntrySet) -> merge.MergeEntrySet:
    return merge.MergeEntrySet(left.entries | right.entries)


def make_unreplicated(origin: facts.RecordOrigin, fact: facts.AnyFact) -> UnreplicatedEntry:
    return UnreplicatedEntry(origin, fact, encode_journal_record(fact))


def get_current_serials(entries: merge.MergeEntrySet) -> Mapping[str, str]:
    """Return the serial of each member's current certificate: newest `not_before`, then serial."""
    return {
        member_id: max((entry.not_before, serial) for serial, entry in by_serial.items())[1]
        for member_id, by_serial in entries.certificates.items()
    }


def get_role(entries: merge.MergeEntrySet, member_id: str) -> str:
    """Return a member's role. A former primary counts as a standby."""
    written = entries.get_last_written_value(merge.make_member_role_register_key(member_id))
    return "standby" if written == "primary" and member_id != entries.primary else written


def build_revocation_and_review_entries(
    resolutions: Sequence[ConflictResolution], stamp: LogicalTimestamp
) -> merge.MergeEntrySet:
    """Return the revocation and review entries that apply the resolutions, at time `stamp`."""
    entries: set[merge.Entry] = {
        merge.ConflictReviewOpened(stamp, resolution.review_id) for resolution in resolutions
    }
    entries.update(
        merge.RevocationEntry(stamp, resolution.losing_member_id)
        for resolution in resolutions
        if resolution.losing_member_id
    )
    return make_entry_set(entries)

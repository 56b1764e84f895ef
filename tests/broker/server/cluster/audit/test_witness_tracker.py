"""Tracking the newest journal entry (head) that each member has seen, to detect tampering.

A member that reports a head is a witness. A head that is not in the local journal is a mismatch.
"""

from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.audit.head_check import (
    MISMATCHES_MAX,
    WITNESS_TTL_S,
    JournalHeadWitnessTracker,
    pick_newest_journal_head,
)
from broker.wire.cluster.signed_statements import JournalHeadPosition

NOW = UnixSeconds(1_000_000)


def make_journal_head(sequence: int, term: int = 1, digest: str = "aa") -> JournalHeadPosition:
    return JournalHeadPosition(term, sequence, digest, "atlas", NOW)


def test_max_head_prefers_higher_term_over_higher_sequence() -> None:
    assert pick_newest_journal_head(
        (make_journal_head(9), None, make_journal_head(3, term=2))
    ) == make_journal_head(3, term=2)
    assert pick_newest_journal_head((None, None)) is None


def test_journal_head_mismatch_is_checked_only_after_the_grace_period() -> None:
    """A journal entry that a member saw but the primary lacks is checked only after a delay.

    The entry may have been written by a former primary and still await the split-brain merge.
    """
    tracker = JournalHeadWitnessTracker()
    assert tracker.add_mismatch("nas", make_journal_head(5), Millis(1_000))
    assert not tracker.add_mismatch("nas", make_journal_head(5), Millis(2_000))
    assert tracker.list_mismatches_past_grace(Millis(1_999), 1_000) == ()
    (mismatch,) = tracker.list_mismatches_past_grace(Millis(2_000), 1_000)
    assert tracker.list_confirmed_mismatches() == ()
    tracker.confirm_or_drop_mismatch(mismatch, confirmed=True)
    assert [found.host for found in tracker.list_confirmed_mismatches()] == ["nas"]
    assert tracker.list_mismatches_past_grace(Millis(9_000), 1_000) == ()


def test_confirmed_journal_head_mismatch_can_be_reopened_and_then_dismissed() -> None:
    """A mismatch is reopened when the batch that confirmed it is rolled back."""
    tracker = JournalHeadWitnessTracker()
    tracker.add_mismatch("nas", make_journal_head(5), Millis(0))
    (mismatch,) = tracker.list_mismatches_past_grace(Millis(10), 0)
    tracker.confirm_or_drop_mismatch(mismatch, confirmed=True)
    tracker.mark_mismatch_unconfirmed(mismatch)
    assert tracker.list_mismatches_past_grace(Millis(10), 0) == (mismatch,)
    tracker.confirm_or_drop_mismatch(mismatch, confirmed=False)
    assert tracker.list_mismatches_past_grace(Millis(10), 0) == ()


def test_number_of_tracked_mismatches_is_bounded() -> None:
    """Any member can report fabricated journal entries, so the tracker must limit its memory."""
    tracker = JournalHeadWitnessTracker()
    for number in range(10 * MISMATCHES_MAX):
        tracker.add_mismatch("nas", make_journal_head(number, digest=f"{number:04x}"), Millis(0))
    assert len(tracker.list_mismatches_past_grace(Millis(0), 0)) == MISMATCHES_MAX


def test_removed_or_stale_member_does_not_count_as_confirming_the_journal() -> None:
    tracker = JournalHeadWitnessTracker()
    tracker.record_matching_head("m1", "nas", make_journal_head(5), NOW)
    tracker.record_matching_head("m2", "pi", make_journal_head(5), NOW)
    assert tracker.count_members_with_matching_head(NOW) == 2
    tracker.forget_head_reported_by_member("m2")
    assert tracker.count_members_with_matching_head(NOW) == 1
    assert tracker.count_members_with_matching_head(UnixSeconds(NOW + WITNESS_TTL_S + 1)) == 0

"""Which journal position a primary may announce to members.

While any standby is live, the primary announces only entries that a live standby has replicated.
"""

from broker.common.units import Millis
from broker.server.rules.failover_election.standby_progress import StandbyProgressTracker

GRACE_MS = 30_000
BOTH = ("b", "c")


def make_standby_progress_tracker() -> StandbyProgressTracker:
    """Return the standby replication tracker of a primary that started at time 100 s."""
    return StandbyProgressTracker(GRACE_MS, Millis(100_000))


def test_announced_journal_sequence_is_the_highest_replicated_to_a_live_standby() -> None:
    tracker = make_standby_progress_tracker()
    tracker.record_progress("b", 7, Millis(101_000))
    tracker.record_progress("c", 5, Millis(101_000))
    assert tracker.get_highest_publishable_sequence(9, Millis(102_000), BOTH, expected=True) == 7


def test_primary_announces_unreplicated_journal_head_once_the_standby_times_out() -> None:
    tracker = make_standby_progress_tracker()
    tracker.record_progress("b", 7, Millis(101_000))
    assert tracker.get_highest_publishable_sequence(9, Millis(131_000), BOTH, expected=True) == 7
    assert tracker.get_highest_publishable_sequence(9, Millis(131_001), BOTH, expected=True) == 9


def test_new_primary_waits_a_grace_period_for_a_standby_before_announcing_journal_head() -> None:
    """A new primary does not announce its newest journal entry before a standby can replicate it.

    Otherwise a crash just after promotion would leave every standby behind the announced entry.
    """
    tracker = make_standby_progress_tracker()
    assert tracker.get_highest_publishable_sequence(9, Millis(101_000), BOTH, expected=True) == 0
    assert tracker.get_highest_publishable_sequence(9, Millis(130_001), BOTH, expected=True) == 9


def test_new_primary_announces_its_journal_head_at_once_if_no_standby_is_expected() -> None:
    assert (
        make_standby_progress_tracker().get_highest_publishable_sequence(
            9, Millis(101_000), BOTH, expected=False
        )
        == 9
    )


def test_announced_journal_sequence_never_decreases() -> None:
    tracker = make_standby_progress_tracker()
    assert tracker.get_highest_publishable_sequence(9, Millis(101_000), BOTH, expected=False) == 9
    tracker.record_progress("b", 2, Millis(102_000))
    assert tracker.get_highest_publishable_sequence(9, Millis(103_000), BOTH, expected=True) == 9


def test_announced_journal_sequence_never_exceeds_the_primarys_journal_head() -> None:
    tracker = make_standby_progress_tracker()
    tracker.record_progress("b", 99, Millis(101_000))
    assert tracker.get_highest_publishable_sequence(9, Millis(102_000), BOTH, expected=True) == 9


def test_tracker_counts_live_standbys_and_those_that_have_replicated_an_entry() -> None:
    tracker = make_standby_progress_tracker()
    tracker.record_progress("b", 7, Millis(101_000))
    tracker.record_progress("c", 5, Millis(101_000))
    assert tracker.count_live_and_caught_up_standbys(6, Millis(102_000), BOTH) == (2, 1)
    assert tracker.count_live_and_caught_up_standbys(6, Millis(140_000), BOTH) == (0, 0)
    assert (tracker.get_durable_sequence("b"), tracker.get_durable_sequence("x")) == (7, 0)


def test_removed_standby_is_not_counted_as_follower() -> None:
    tracker = make_standby_progress_tracker()
    tracker.record_progress("b", 7, Millis(101_000))
    assert tracker.count_live_and_caught_up_standbys(6, Millis(102_000), ("c",)) == (0, 0)
    assert tracker.get_highest_publishable_sequence(9, Millis(102_000), (), expected=False) == 9

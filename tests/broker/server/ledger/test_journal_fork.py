"""A follower whose journal diverged from the primary's archives its own extra entries.

To "fork" is to truncate the journal at the last common entry and archive the rest. The archived
entries are kept until the primary has merged them.
"""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import ForkedError, LedgerDamagedError, StorageError
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.journal import replica
from broker.server.ledger.journal.pages import estimate_max_replicated_size_bytes
from broker.server.ledger.journal.replica import GENESIS
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections import projection
from broker.server.ledger.rows import JournalRow
from broker.server.ledger.transactions import NO_TRANSACTION
from broker.wire.cluster.replication import JournalPosition
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.ledger.fact_builders import (
    NOW,
    any_fact,
    certificate_issued,
    make_member_revoked_record,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import (
    APPEND_ONLY_TRIGGERS,
    commit_nonconflicting_records,
    sqlite_connection,
    tamper_with_ledger_file,
    write,
)
from tests.support.ledger.replication_helpers import (
    UNLIMITED_BYTES,
    Pair,
    get_sqlite_trigger_names,
    install_replicated_entries,
    open_empty_ledger_pair,
    open_ledger_pair_verified_on_exit,
    reopen_ledger,
    replicate_until_caught_up,
    snapshot_ledger_state,
)

HYPOTHESIS_SETTINGS = settings(max_examples=40, deadline=None)
REQUEST = b"0123456789abcdef"


@pytest.fixture
def ledger_pair() -> Iterator[Pair]:
    """A primary with four journal entries and an empty follower."""
    with open_ledger_pair_verified_on_exit() as two:
        yield two


def _make_diverged_follower(pair: Pair) -> tuple[Ledger, list[JournalRow]]:
    """Give the follower two of the primary's journal entries and three of its own.

    Return the follower and its own three entries.
    """
    primary, follower = pair
    install_replicated_entries(follower, primary.read_rows_after_sequence(0, UNLIMITED_BYTES)[:2])
    follower.set_term(2)
    rows = (certificate_issued("a1", "aa"), facts.EnrollmentClosed(), facts.EnrollmentOpened())
    return follower, write(follower, *rows)


def _fork_and_commit(ledger: Ledger, position: JournalPosition) -> int:
    ledger.begin()
    cut = ledger.truncate_and_set_aside_rows(position, NOW)
    ledger.commit()
    return cut


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(
    st.lists(any_fact, max_size=60),
    st.lists(any_fact, max_size=40),
    st.lists(any_fact, max_size=40),
    st.integers(0, 6000),
)
def test_diverged_standby_resyncs_with_primary_and_archives_only_unreplicated_entries(
    common: list[AnyFact], own: list[AnyFact], others: list[AnyFact], page_bytes: int
) -> None:
    with open_empty_ledger_pair() as (primary, follower):
        commit_nonconflicting_records(primary, [mesh_created(), *common])
        replicate_until_caught_up(primary, follower)
        fork = follower.head
        primary.set_term(2)
        commit_nonconflicting_records(primary, [make_member_revoked_record("a1"), *others])
        follower.set_term(3)
        commit_nonconflicting_records(follower, own)
        orphans = follower.list_audit_rows(fork.sequence, 1000)
        replicate_until_caught_up(primary, follower, page_bytes)
        assert follower.list_audit_rows(0, 1000) == primary.list_audit_rows(0, 1000)
        assert projection.dump_derived_tables(
            follower._connection
        ) == projection.dump_derived_tables(primary._connection)
        assert follower.find_corrupt_derived_tables() == ()
        assert follower.term == 3
        found = follower.orphans(UNLIMITED_BYTES)
        orphans.sort(key=lambda row: row.event != "member.revoked")
        assert found == [msgspec.structs.replace(row, previous_hash=b"") for row in orphans]
        restarted = reopen_ledger(follower, known=fork)
        assert (restarted.head, restarted.count_unreplicated_entries()) == (
            primary.head,
            len(orphans),
        )
        restarted.close()


def test_truncating_a_diverged_journal_archives_later_rows_with_all_columns(
    ledger_pair: Pair,
) -> None:
    follower, own = _make_diverged_follower(ledger_pair)
    assert _fork_and_commit(follower, follower.get_position_at_sequence(2)) == 3
    assert follower.head == journal.make_journal_head_from_row(
        ledger_pair[0].read_rows_after_sequence(0, UNLIMITED_BYTES)[1]
    )
    assert follower.term == 2
    assert (follower.certificate("aa"), follower.revoked_members()) == (None, [])
    kept = follower._connection.execute(
        "SELECT hash, sequence, term, at, node, incarnation, actor, event, payload, archived_at, "
        "adopted FROM archive ORDER BY sequence"
    ).fetchall()
    expected = []
    for row in own:
        *columns, _previous, row_hash = msgspec.structs.astuple(row)
        expected.append((row_hash, *columns, NOW, 0))
    assert kept == expected


def test_truncating_at_the_journal_head_or_an_unknown_position_changes_nothing(
    ledger_pair: Pair,
) -> None:
    follower, _own = _make_diverged_follower(ledger_pair)
    before = snapshot_ledger_state(follower)
    follower.begin()
    assert follower.truncate_and_set_aside_rows(follower.sample_journal_positions()[0], NOW) == 0
    for position in (
        JournalPosition(4, "11" * 32),
        JournalPosition(9, "11" * 32),
        JournalPosition(0, "11" * 32),
        ledger_pair[0].get_position_at_sequence(4),
    ):
        with pytest.raises(ForkedError):
            follower.truncate_and_set_aside_rows(position, NOW)
    follower.commit()
    assert snapshot_ledger_state(follower) == before


def test_truncating_a_diverged_journal_requires_an_open_transaction(ledger_pair: Pair) -> None:
    with pytest.raises(ValueError, match=NO_TRANSACTION):
        ledger_pair[0].truncate_and_set_aside_rows(GENESIS, NOW)


def test_journal_truncation_and_replacement_rows_commit_together(ledger_pair: Pair) -> None:
    primary, _ = ledger_pair
    follower, own = _make_diverged_follower(ledger_pair)
    follower.begin()
    assert follower.truncate_and_set_aside_rows(GENESIS, NOW) == 5
    assert get_sqlite_trigger_names(follower) == set(APPEND_ONLY_TRIGGERS)
    follower.append_replicated_rows(primary.read_rows_after_sequence(0, UNLIMITED_BYTES))
    follower.commit()
    assert follower.head == primary.head
    assert [row.hash for row in follower.orphans(UNLIMITED_BYTES)] == [row.hash for row in own]


def test_rolled_back_or_crashed_journal_truncation_preserves_state_and_triggers(
    home: Path, ledger_pair: Pair
) -> None:
    follower, _own = _make_diverged_follower(ledger_pair)
    before = snapshot_ledger_state(follower)
    follower.begin()
    follower.truncate_and_set_aside_rows(GENESIS, NOW)
    for path in Path(follower._backend.display_location).parent.glob("ledger.db*"):
        shutil.copy(path, home / path.name)
    follower.rollback()
    assert snapshot_ledger_state(follower) == before
    crashed = Ledger.open(home / "ledger.db", node="boreas")
    assert (snapshot_ledger_state(crashed), get_sqlite_trigger_names(crashed)) == (
        before,
        set(APPEND_ONLY_TRIGGERS),
    )
    crashed.close()


@pytest.mark.long
def test_interrupted_truncation_of_a_diverged_journal_fails_its_transaction(
    ledger_pair: Pair,
) -> None:
    follower, _own = _make_diverged_follower(ledger_pair)
    before = snapshot_ledger_state(follower)
    steps = _count_sqlite_steps_in_fork(follower)
    for step in range(0, steps, steps // 60):
        follower.begin()
        sqlite_connection(follower).set_progress_handler(_make_sqlite_interrupt_handler(step), 1)
        with pytest.raises(StorageError, match="interrupted"):
            follower.truncate_and_set_aside_rows(follower.get_position_at_sequence(1), NOW)
        sqlite_connection(follower).set_progress_handler(None, 0)
        with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_TRANSACTION_FAILED)):
            follower.commit()
        follower.rollback()
        assert (snapshot_ledger_state(follower), get_sqlite_trigger_names(follower)) == (
            before,
            set(APPEND_ONLY_TRIGGERS),
        )


def _make_sqlite_interrupt_handler(steps: int) -> Callable[[], bool]:
    left = iter(range(steps))
    return lambda: next(left, None) is None


def _count_sqlite_steps_in_fork(ledger: Ledger) -> int:
    """Return the number of SQLite VM steps that a fork of this ledger takes."""
    taken: list[int] = []
    ledger.begin()
    sqlite_connection(ledger).set_progress_handler(lambda: taken.append(1), 1)
    ledger.truncate_and_set_aside_rows(ledger.get_position_at_sequence(1), NOW)
    sqlite_connection(ledger).set_progress_handler(None, 0)
    ledger.rollback()
    return len(taken)


@pytest.mark.parametrize(
    ("error", "expected_error"),
    [(sqlite3.IntegrityError("twice"), LedgerDamagedError), (TypeError("no"), TypeError)],
)
def test_diverged_journal_truncation_rolls_back_if_rebuilding_derived_tables_fails(
    ledger_pair: Pair,
    monkeypatch: pytest.MonkeyPatch,
    error: Exception,
    expected_error: type[Exception],
) -> None:
    follower, _own = _make_diverged_follower(ledger_pair)
    before = snapshot_ledger_state(follower)

    def failing_projector(*_: object) -> None:
        raise error

    follower.begin()
    with monkeypatch.context() as patch:
        patch.setitem(projection.PROJECTORS, facts.MemberJoined, failing_projector)
        with pytest.raises(expected_error):
            follower.truncate_and_set_aside_rows(follower.get_position_at_sequence(2), NOW)
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_TRANSACTION_FAILED)):
        follower.commit()
    follower.rollback()
    assert snapshot_ledger_state(follower) == before


def test_replies_stored_for_retries_survive_truncation_of_a_diverged_journal(
    ledger_pair: Pair,
) -> None:
    follower, _own = _make_diverged_follower(ledger_pair)
    follower.store_reply(REQUEST, b"issued", NOW)
    _fork_and_commit(follower, follower.get_position_at_sequence(2))
    assert follower.stored_reply(REQUEST) == b"issued"


@pytest.mark.parametrize("extra_rows", [0, 4])
def test_whole_journal_is_verified_if_truncation_removed_the_last_verified_entry(
    extra_rows: int,
) -> None:
    with open_empty_ledger_pair() as (primary, follower):
        write(primary, mesh_created())
        replicate_until_caught_up(primary, follower)
        write(primary, *[facts.EnrollmentOpened()] * extra_rows)
        write(follower, facts.EnrollmentClosed(), facts.EnrollmentOpened())
        known = follower.head
        replicate_until_caught_up(primary, follower)
        restarted = reopen_ledger(follower, known)
        assert (restarted.head, restarted.count_unreplicated_entries()) == (primary.head, 2)
        restarted.close()
        tamper_with_ledger_file(
            Path(follower._backend.display_location).parent,
            "UPDATE journal SET actor = 'eve' WHERE sequence = 1",
        )
        with pytest.raises(LedgerDamagedError, match="broken at row 1"):
            reopen_ledger(follower, known)


def test_entries_shared_with_the_primary_are_not_archived_as_unreplicated(
    ledger_pair: Pair,
) -> None:
    """Entries that the primary also has are not treated as diverged, even if they are truncated.

    Only sampled positions are compared, so truncation may start before the real divergence.
    """
    primary, follower = ledger_pair
    write(primary, *[facts.EnrollmentOpened()] * 40)
    replicate_until_caught_up(primary, follower)
    own = write(follower, *[facts.EnrollmentClosed()] * 30)
    after = primary.find_common_position(follower.sample_journal_positions())
    assert after is not None
    assert after.sequence < 44
    assert (
        follower.count_leading_rows_already_stored(
            primary.read_rows_after_sequence(after.sequence, UNLIMITED_BYTES)
        )
        == 44 - after.sequence
    )
    replicate_until_caught_up(primary, follower)
    assert follower.count_unreplicated_entries() == len(own)


# Unreplicated entries.


def test_unreplicated_entries_are_paged_oldest_first_until_they_are_merged(
    ledger_pair: Pair,
) -> None:
    follower, own = _make_diverged_follower(ledger_pair)
    _fork_and_commit(follower, follower.get_position_at_sequence(2))
    two = estimate_max_replicated_size_bytes(own[0]) + estimate_max_replicated_size_bytes(own[1])
    for page, rows in ((two, own[:2]), (two - 1, own[:1]), (0, own[:1]), (UNLIMITED_BYTES, own)):
        assert [row.hash for row in follower.orphans(page)] == [row.hash for row in rows]
    follower.mark_unreplicated_entries_merged([own[0].hash, bytes(32)])
    assert [row.sequence for row in follower.orphans(UNLIMITED_BYTES)] == [4, 5]
    follower.mark_unreplicated_entries_merged([row.hash for row in own])
    assert (follower.orphans(UNLIMITED_BYTES), follower.count_unreplicated_entries()) == ([], 0)


def test_unreplicated_entries_are_ordered_by_term_and_then_by_sequence(ledger_pair: Pair) -> None:
    follower, own = _make_diverged_follower(ledger_pair)
    _fork_and_commit(follower, follower.get_position_at_sequence(2))
    follower.set_term(7)
    write(follower, facts.EnrollmentClosed())
    _fork_and_commit(follower, GENESIS)
    terms = [(row.term, row.sequence) for row in follower.orphans(UNLIMITED_BYTES)]
    assert terms == [(1, 1), (1, 2), (2, 3), (2, 4), (2, 5), (7, 3)]
    assert follower.count_unreplicated_entries() == len(own) + 3


def test_archived_entry_that_is_replicated_back_no_longer_needs_merging(ledger_pair: Pair) -> None:
    """A diverged entry returns by replication if another standby that had it becomes primary."""
    follower, own = _make_diverged_follower(ledger_pair)
    _fork_and_commit(follower, follower.get_position_at_sequence(2))
    follower.mark_unreplicated_entries_merged([own[0].hash])
    install_replicated_entries(follower, own[:2])
    assert [row.hash for row in follower.orphans(UNLIMITED_BYTES)] == [own[2].hash]
    assert _fork_and_commit(follower, follower.get_position_at_sequence(2)) == 2
    assert [row.hash for row in follower.orphans(UNLIMITED_BYTES)] == [row.hash for row in own]


def test_marking_unreplicated_entries_as_merged_is_undone_by_rollback(ledger_pair: Pair) -> None:
    follower, own = _make_diverged_follower(ledger_pair)
    _fork_and_commit(follower, follower.get_position_at_sequence(2))
    follower.begin()
    follower.mark_unreplicated_entries_merged([row.hash for row in own])
    assert follower.count_unreplicated_entries() == 0
    follower.rollback()
    assert follower.count_unreplicated_entries() == len(own)


def test_page_of_unreplicated_entries_is_limited_by_entry_count(
    ledger_pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower, own = _make_diverged_follower(ledger_pair)
    _fork_and_commit(follower, follower.get_position_at_sequence(2))
    monkeypatch.setattr(replica, "ROWS_MAX", 2)
    assert [row.hash for row in follower.orphans(UNLIMITED_BYTES)] == [row.hash for row in own[:2]]

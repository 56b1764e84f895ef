"""Trimming moves old journal rows to an archive file without changing any query result."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from broker.common.errors import LedgerDamagedError, StorageError
from broker.server.ledger.journal import trimming
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections import projection
from broker.server.ledger.sqlite import archive
from broker.server.ledger.sqlite.archive import SQLiteJournalArchive
from broker.server.ledger.sqlite.file import verify_ledger_file_hash_chain
from tests.support.ledger.fact_builders import (
    NOW,
    make_failover_promoted_record,
    make_member_revoked_record,
)
from tests.support.ledger.ledger_helpers import limit_file_size, write
from tests.support.ledger.replication_helpers import (
    open_node_ledger,
    reopen_ledger,
    replicate_until_caught_up,
)
from tests.support.ledger.trimming_helpers import (
    append_renewals_for_all_hosts,
    archive_one_journal_range,
    count_unarchived_rows,
    ledger_with_renewal_history,
    read_full_journal,
    small_trim_limits,
    trim_all_old_rows,
    write_initial_members,
)

__all__ = ["small_trim_limits"]
pytestmark = pytest.mark.usefixtures("small_trim_limits")
PAGE = 4000


def _assert_ledger_is_consistent(ledger: Ledger) -> None:
    assert ledger.verify_chain()[2:] == (None, "")
    assert ledger.find_corrupt_derived_tables() == ()


@pytest.mark.long
def test_trim_shrinks_ledger_without_changing_query_results(home: Path) -> None:
    with ledger_with_renewal_history(home) as (ledger, path):
        before, tables = (
            read_full_journal(ledger),
            projection.dump_derived_tables(ledger._connection),
        )
        assert trim_all_old_rows(ledger, path) > 1
        assert count_unarchived_rows(ledger) < len(before) // 3
        assert (read_full_journal(ledger), projection.dump_derived_tables(ledger._connection)) == (
            before,
            tables,
        )
        _assert_ledger_is_consistent(ledger)
        assert ledger.list_audit_rows(20, 5) == before[20:25]
        assert ledger.list_audit_rows(-1, 100) == before[-100:]
        assert [ledger.get_row_at_sequence(row.sequence) for row in before[:40]] == before[:40]
        assert ledger.get_row_at_sequence(0) is ledger.get_row_at_sequence(len(before) + 1) is None
        append_renewals_for_all_hosts(ledger, 3, first=50)
        _assert_ledger_is_consistent(ledger)
    reopened = reopen_ledger(ledger)
    assert read_full_journal(reopened)[: len(before)] == before
    _assert_ledger_is_consistent(reopened)
    reopened.close()
    assert verify_ledger_file_hash_chain(path).first_bad is None


@pytest.mark.long
def test_trimmed_ledger_size_stays_bounded_as_renewals_accumulate(home: Path) -> None:
    with ledger_with_renewal_history(home) as (ledger, path):
        trim_all_old_rows(ledger, path)
        first = count_unarchived_rows(ledger)
        append_renewals_for_all_hosts(ledger, 120, first=50)
        trim_all_old_rows(ledger, path)
        assert count_unarchived_rows(ledger) <= first + archive.SEGMENT_ROWS
        assert ledger._fetch_int("SELECT count(*) FROM certificates") <= 9


def test_trim_keeps_recent_rows(home: Path) -> None:
    with ledger_with_renewal_history(home) as (ledger, path):
        assert archive_one_journal_range(path, NOW) is None
        trim_all_old_rows(ledger, path)
        assert (
            ledger.get_archived_rows_watermark().sequence
            <= ledger.head.sequence - trimming.KEEP_NEWEST_ROWS
        )
        young = ledger._fetch_int(
            "SELECT count(*) FROM journal WHERE sequence > ?",
            (ledger.get_archived_rows_watermark().sequence,),
        )
        assert young == ledger.head.sequence - ledger.get_archived_rows_watermark().sequence


@pytest.mark.long
def test_standby_replicates_trimmed_journal_from_first_row(home: Path) -> None:
    with ledger_with_renewal_history(home) as (primary, path):
        follower, lagging = open_node_ledger(home, "boreas"), open_node_ledger(home, "notus")
        begin_with = read_full_journal(primary)[:30]
        lagging.begin()
        lagging.append_replicated_rows(begin_with)
        lagging.commit()
        trim_all_old_rows(primary, path)
        for standby in (follower, lagging):
            replicate_until_caught_up(primary, standby, PAGE)
            assert read_full_journal(standby) == read_full_journal(primary)
            _assert_ledger_is_consistent(standby)
        trim_all_old_rows(follower, home / "boreas" / "ledger.db")
        write(primary, make_member_revoked_record("a1"))
        replicate_until_caught_up(primary, follower, PAGE)
        replicate_until_caught_up(follower, lagging, PAGE)
        assert read_full_journal(lagging) == read_full_journal(primary)
        for standby in (follower, lagging):
            _assert_ledger_is_consistent(standby)
            standby.close()


@pytest.mark.long
@pytest.mark.parametrize("shared", [9, 60, 150])
def test_divergence_among_archived_rows_is_resolved_as_in_an_untrimmed_ledger(
    home: Path, shared: int
) -> None:
    with ledger_with_renewal_history(home, rounds=30) as (primary, _):
        rows = read_full_journal(primary)
        forked = []
        for node in ("boreas", "notus"):
            side = open_node_ledger(home, node)
            side.begin()
            side.append_replicated_rows(rows[:shared])
            side.commit()
            write(side, make_failover_promoted_record("a1", "host1"))
            append_renewals_for_all_hosts(side, 40, first=200)
            forked.append(side)
        trimmed, untrimmed = forked
        trim_all_old_rows(trimmed, home / "boreas" / "ledger.db")
        assert trimmed.get_archived_rows_watermark().sequence > shared
        for side in forked:
            replicate_until_caught_up(primary, side, PAGE)
            assert read_full_journal(side) == rows
            _assert_ledger_is_consistent(side)
        count = untrimmed.count_unreplicated_entries()
        assert trimmed.count_unreplicated_entries() == count == 241
        assert projection.dump_derived_tables(
            trimmed._connection
        ) == projection.dump_derived_tables(untrimmed._connection)
        for side in forked:
            side.close()


def test_stale_trim_plan_is_ignored(home: Path) -> None:
    """A trim plan is stale if the journal forked or was trimmed after the plan was made."""
    with ledger_with_renewal_history(home) as (ledger, path):
        old = archive_one_journal_range(path)
        assert old is not None
        # Planning again, as after a crash, gives the same plan.
        assert archive_one_journal_range(path) == old
        assert ledger.delete_archived_rows(old)
        assert not ledger.delete_archived_rows(old)
        later = archive_one_journal_range(path)
        assert later is not None
        ledger.begin()
        ledger.truncate_and_set_aside_rows(ledger.get_position_at_sequence(later.until - 1), NOW)
        ledger.commit()
        assert not ledger.delete_archived_rows(later)
        _assert_ledger_is_consistent(ledger)


@pytest.mark.long
def test_archive_write_failure_leaves_rows_in_ledger(home: Path) -> None:
    with ledger_with_renewal_history(home) as (ledger, path):
        before = count_unarchived_rows(ledger)
        for limit_bytes in (0, 6000):
            with limit_file_size(limit_bytes), pytest.raises(StorageError):
                archive_one_journal_range(path)
        assert (count_unarchived_rows(ledger), ledger.get_archived_rows_watermark().sequence) == (
            before,
            0,
        )
        trim_all_old_rows(ledger, path)
        _assert_ledger_is_consistent(ledger)


def test_archive_file_can_be_deleted_after_its_rows_are_restored(home: Path) -> None:
    """Migration restores archived rows because PostgreSQL cannot read the archive file."""
    with ledger_with_renewal_history(home) as (ledger, path):
        before = read_full_journal(ledger)
        trim_all_old_rows(ledger, path)
        ledger.restore_archived_rows()
        SQLiteJournalArchive(path).path.unlink()
        assert count_unarchived_rows(ledger) == len(before)
        assert read_full_journal(ledger) == before
        _assert_ledger_is_consistent(ledger)


def _delete_archive(archive: Path) -> None:
    archive.unlink()


def _truncate_archive(archive: Path) -> None:
    archive.write_bytes(b"")


def _overwrite_archive_with_garbage(archive: Path) -> None:
    archive.write_bytes(b"x" * 9000)


def _delete_archive_segment(archive: Path) -> None:
    with closing(sqlite3.connect(archive)) as connection, connection:
        connection.execute("DELETE FROM segments WHERE after = 16")


def _flip_bit_in_archive(archive: Path) -> None:
    with closing(sqlite3.connect(archive)) as connection, connection:
        (body,) = connection.execute("SELECT body FROM segments WHERE after = 16").fetchone()
        body = body[:90] + bytes([body[90] ^ 1]) + body[91:]
        connection.execute("UPDATE segments SET body = ? WHERE after = 16", (body,))


@pytest.mark.long
@pytest.mark.parametrize(
    "damage",
    [
        _delete_archive,
        _truncate_archive,
        _overwrite_archive_with_garbage,
        _delete_archive_segment,
        _flip_bit_in_archive,
    ],
)
def test_damaged_archive_is_reported_and_ledger_stays_writable(home: Path, damage: object) -> None:
    assert callable(damage)
    with ledger_with_renewal_history(home) as (ledger, path):
        trim_all_old_rows(ledger, path)
        damage(SQLiteJournalArchive(path).path)
        reopened = reopen_ledger(ledger)
        with pytest.raises(LedgerDamagedError, match=r"rows \d+ to \d+|is damaged"):
            read_full_journal(reopened)
        _, _, first_bad, detail = reopened.verify_chain()
        assert first_bad in {1, 17}
        assert "another key holder" in detail
        write(reopened, make_member_revoked_record("a2", "host2"))
        assert reopened.find_corrupt_derived_tables() == ()
        append_renewals_for_all_hosts(reopened, 20, first=90)
        if damage is not _delete_archive_segment and damage is not _flip_bit_in_archive:
            with pytest.raises(LedgerDamagedError):
                archive_one_journal_range(path)
        reopened.close()


@pytest.mark.long
def test_lost_archive_can_be_replaced_by_standby_archive(home: Path) -> None:
    with ledger_with_renewal_history(home) as (ledger, path):
        follower = open_node_ledger(home, "boreas")
        replicate_until_caught_up(ledger, follower, PAGE)
        append_renewals_for_all_hosts(follower, 12, first=90)
        trim_all_old_rows(follower, home / "boreas" / "ledger.db")
        trim_all_old_rows(ledger, path)
        follower.close()
        SQLiteJournalArchive(home / "boreas" / "ledger.db").path.replace(
            SQLiteJournalArchive(path).path
        )
        _assert_ledger_is_consistent(ledger)
        append_renewals_for_all_hosts(ledger, 30, first=200)
        trim_all_old_rows(ledger, path)
        _assert_ledger_is_consistent(ledger)


@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM journal WHERE sequence = 2",
        "UPDATE journal SET actor = 'eve' WHERE sequence = 2",
        "UPDATE local SET value = x'00' WHERE key = 'ledger.trimmed'",
    ],
)
def test_opening_trimmed_ledger_detects_corrupt_rows_even_if_archive_is_missing(
    home: Path, change: str
) -> None:
    with ledger_with_renewal_history(home) as (ledger, path):
        trim_all_old_rows(ledger, path)
    SQLiteJournalArchive(path).path.unlink()
    with closing(sqlite3.connect(path)) as connection, connection:
        for trigger in ("journal_is_append_only", "journal_keeps_its_rows"):
            connection.execute(f"DROP TRIGGER {trigger}")
        connection.execute(change)
    with pytest.raises(LedgerDamagedError):
        reopen_ledger(ledger)


@pytest.mark.long
def test_new_ledger_ignores_archive_left_by_previous_mesh(home: Path) -> None:
    with ledger_with_renewal_history(home) as (ledger, path):
        trim_all_old_rows(ledger, path)
    for suffix in ("", "-wal", "-shm"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
    fresh = open_node_ledger(home, "atlas")
    write_initial_members(fresh)
    append_renewals_for_all_hosts(fresh, 30, first=300)
    rows = read_full_journal(fresh)
    trim_all_old_rows(fresh, path)
    assert read_full_journal(fresh) == rows
    _assert_ledger_is_consistent(fresh)
    fresh.close()

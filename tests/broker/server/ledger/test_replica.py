"""A follower copies the primary's journal exactly and rejects a broken hash chain."""

from collections.abc import Callable, Iterator
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.common.errors import (
    ForkedError,
    LedgerDamagedError,
    MalformedMessageError,
    StorageError,
    UnknownKindError,
)
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.journal import queries as journal_queries
from broker.server.ledger.journal import replica
from broker.server.ledger.journal.pages import (
    build_row_from_replicated_entry,
    build_rows_from_replicated_entries,
    convert_row_to_replicated_entry,
    estimate_max_replicated_size_bytes,
    get_journal_position,
)
from broker.server.ledger.journal.replica import GENESIS, sample_sequences_to_find_divergence
from broker.server.ledger.projections import projection
from broker.server.ledger.rows import JournalRow
from broker.server.ledger.transactions import NO_TRANSACTION
from broker.wire.cluster.replication import MARKS_MAX, JournalPosition
from broker.wire.codec import encode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.ledger.fact_builders import (
    NOW,
    any_fact,
    certificate_issued,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import commit_nonconflicting_records, write
from tests.support.ledger.replication_helpers import (
    UNLIMITED_BYTES,
    Pair,
    install_replicated_entries,
    make_hash_chained_rows,
    open_empty_ledger_pair,
    open_ledger_pair_verified_on_exit,
    reopen_ledger,
    snapshot_ledger_state,
)

HYPOTHESIS_SETTINGS = settings(max_examples=40, deadline=None)
Rows = list[JournalRow]


@pytest.fixture
def ledger_pair() -> Iterator[Pair]:
    """A primary with four journal entries and an empty follower."""
    with open_ledger_pair_verified_on_exit() as two:
        yield two


@pytest.mark.long
@HYPOTHESIS_SETTINGS
@given(st.lists(st.lists(any_fact, max_size=15), max_size=4), st.data())
def test_replica_matches_primary_for_any_page_sizes(
    batches: list[list[AnyFact]], data: st.DataObject
) -> None:
    with open_empty_ledger_pair() as (primary, follower):
        for term, group in enumerate(batches, start=1):
            primary.set_term(term)
            commit_nonconflicting_records(primary, group)
        while follower.head != primary.head:
            rows = primary.read_rows_after_sequence(
                follower.head.sequence, data.draw(st.integers(0, 4000))
            )
            install_replicated_entries(
                follower,
                build_rows_from_replicated_entries(
                    follower.sample_journal_positions()[0],
                    map(convert_row_to_replicated_entry, rows),
                ),
            )
        assert follower.list_audit_rows(0, 1000) == primary.list_audit_rows(0, 1000)
        assert follower.find_corrupt_derived_tables() == ()
        assert projection.dump_derived_tables(
            follower._connection
        ) == projection.dump_derived_tables(primary._connection)
        assert follower.term == max(1, primary.head.term)
        restarted = reopen_ledger(follower)
        assert (restarted.head, restarted.verify_chain()[2]) == (primary.head, None)
        restarted.close()


# Invalid pages.


def _with_altered_entry(rows: Rows, index: int, **columns: object) -> Rows:
    changed = msgspec.structs.replace(rows[index], **columns)
    return [*rows[:index], changed, *rows[index + 1 :]]


def _renumber_last_entry(rows: Rows, sequence: int) -> Rows:
    """Return `rows` with the last row renumbered to `sequence` and correctly rehashed."""
    last = rows[-1]
    line = build_row_from_replicated_entry(
        JournalPosition(sequence - 1, last.previous_hash.hex()),
        convert_row_to_replicated_entry(last),
    )
    return [*rows[:-1], line]


_INVALID_PAGES: dict[str, Callable[[Rows], Rows]] = {
    "changed payload": lambda rows: _with_altered_entry(
        rows, 2, payload=encode_journal_record(certificate_issued("a1", "0f"))
    ),
    "changed actor": lambda rows: _with_altered_entry(rows, 0, actor="eve"),
    "changed time": lambda rows: _with_altered_entry(rows, 3, at=NOW + 1),
    "changed hash": lambda rows: _with_altered_entry(rows, 3, hash=bytes(32)),
    "changed previous hash": lambda rows: _with_altered_entry(rows, 1, previous_hash=bytes(32)),
    "changed sequence": lambda rows: _with_altered_entry(rows, 1, sequence=7),
    "changed sequence with valid hash": lambda rows: _renumber_last_entry(rows, 9),
    "reordered": lambda rows: [rows[0], rows[2], rows[1], rows[3]],
    "gap": lambda rows: [rows[0], *rows[2:]],
    "first row missing": lambda rows: rows[1:],
    "duplicate row": lambda rows: [*rows, rows[3]],
    "lower term": lambda rows: [
        *rows,
        *make_hash_chained_rows(get_journal_position(rows[3]), 0, facts.AuthorityLocked()),
    ],
}


@pytest.mark.long
@pytest.mark.parametrize("alter", _INVALID_PAGES.values(), ids=_INVALID_PAGES.keys())
def test_invalid_page_installs_no_rows_and_transaction_stays_usable(
    ledger_pair: Pair, alter: Callable[[Rows], Rows]
) -> None:
    primary, follower = ledger_pair
    rows = primary.read_rows_after_sequence(0, UNLIMITED_BYTES)
    before = snapshot_ledger_state(follower)
    follower.begin()
    with pytest.raises((ForkedError, MalformedMessageError)):
        follower.append_replicated_rows(alter(rows))
    assert snapshot_ledger_state(follower) == before
    follower.append_replicated_rows(rows)
    follower.commit()
    assert follower.head == primary.head


def test_row_with_different_predecessor_raises_forked_error(
    ledger_pair: Pair,
) -> None:
    """A diverged journal raises `ForkedError`, so callers can tell it from malformed rows.

    The caller searches for the last common row after a fork, but discards malformed rows.
    """
    primary, follower = ledger_pair
    rows = primary.read_rows_after_sequence(0, UNLIMITED_BYTES)
    write(follower, mesh_created())
    follower.begin()
    with pytest.raises(ForkedError, match="row 2 does not follow row 1"):
        follower.append_replicated_rows(rows[1:])
    with pytest.raises(ForkedError, match="row 1 does not follow row 1"):
        follower.append_replicated_rows(rows)


def test_row_with_lower_term_than_predecessor_is_rejected(ledger_pair: Pair) -> None:
    """A replaced primary must not be able to append after its successor."""
    primary, follower = ledger_pair
    install_replicated_entries(follower, primary.read_rows_after_sequence(0, UNLIMITED_BYTES))
    position = follower.sample_journal_positions()[0]
    higher = make_hash_chained_rows(position, 5, facts.EnrollmentOpened())
    lower = make_hash_chained_rows(get_journal_position(higher[0]), 4, facts.EnrollmentClosed())
    follower.begin()
    with pytest.raises(MalformedMessageError, match="term 4, which is lower than term 5"):
        follower.append_replicated_rows([*higher, *lower])
    follower.append_replicated_rows(higher)
    with pytest.raises(MalformedMessageError, match="term 4, which is lower than term 5"):
        follower.append_replicated_rows(lower)


@pytest.mark.parametrize(
    ("event", "payload", "expected_error"),
    [
        ("ca.locked", b"\xc1", MalformedMessageError),
        ("ca.locked", encode_journal_record(facts.EnrollmentOpened()), MalformedMessageError),
        ("tea.time", b"\x81\xa4kind\xa8tea.time", UnknownKindError),
    ],
    ids=["undecodable", "event name mismatch", "newer release"],
)
def test_row_whose_payload_does_not_match_its_event_is_rejected(
    ledger_pair: Pair, event: str, payload: bytes, expected_error: type[Exception]
) -> None:
    primary, follower = ledger_pair
    install_replicated_entries(follower, primary.read_rows_after_sequence(0, UNLIMITED_BYTES))
    before = snapshot_ledger_state(follower)
    metadata = journal.RowMetadata(1, NOW, "atlas", "ab", "test")
    follower.begin()
    with pytest.raises(expected_error):
        follower.append_replicated_rows(
            [journal.build_next_row(follower.head, metadata, event, payload)]
        )
    assert snapshot_ledger_state(follower) == before
    follower.commit()


def test_replicated_row_that_conflicts_with_journal_fails_the_transaction(
    ledger_pair: Pair,
) -> None:
    primary, follower = ledger_pair
    install_replicated_entries(follower, primary.read_rows_after_sequence(0, UNLIMITED_BYTES))
    before = snapshot_ledger_state(follower)
    conflicting = make_hash_chained_rows(
        follower.sample_journal_positions()[0],
        2,
        member_joined("db", "a2"),
        certificate_issued("a1", "01"),
    )
    follower.begin()
    follower.set_local_value("note", b"of this group")
    with pytest.raises(LedgerDamagedError, match="conflict with earlier rows"):
        follower.append_replicated_rows(conflicting)
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_TRANSACTION_FAILED)):
        follower.commit()
    follower.rollback()
    assert (snapshot_ledger_state(follower), follower.get_local_value("note")) == (before, None)


def test_rollback_removes_replicated_rows_from_the_sampled_journal_positions(
    ledger_pair: Pair,
) -> None:
    primary, follower = ledger_pair
    before = (snapshot_ledger_state(follower), follower.sample_journal_positions())
    follower.begin()
    follower.append_replicated_rows(primary.read_rows_after_sequence(0, UNLIMITED_BYTES))
    assert follower.sample_journal_positions()[0].sequence == 4
    follower.rollback()
    assert (snapshot_ledger_state(follower), follower.sample_journal_positions()) == before


def test_follower_term_rises_with_installed_rows_and_never_decreases(ledger_pair: Pair) -> None:
    primary, follower = ledger_pair
    primary.set_term(6)
    write(primary, facts.EnrollmentOpened())
    install_replicated_entries(follower, primary.read_rows_after_sequence(0, UNLIMITED_BYTES))
    assert follower.term == 6
    follower.set_term(9)
    write(primary, facts.EnrollmentClosed())
    install_replicated_entries(follower, primary.read_rows_after_sequence(5, UNLIMITED_BYTES))
    assert (follower.term, follower.head.term) == (9, 6)


def test_installing_rows_and_truncating_at_a_fork_require_an_open_transaction(
    ledger_pair: Pair,
) -> None:
    primary, follower = ledger_pair
    with pytest.raises(ValueError, match=NO_TRANSACTION):
        follower.append_replicated_rows(primary.read_rows_after_sequence(0, UNLIMITED_BYTES))
    with pytest.raises(ValueError, match=NO_TRANSACTION):
        primary.truncate_and_set_aside_rows(GENESIS, NOW)


def test_replicating_an_empty_journal_page_changes_nothing(ledger_pair: Pair) -> None:
    _primary, follower = ledger_pair
    before = snapshot_ledger_state(follower)
    install_replicated_entries(follower, [])
    assert snapshot_ledger_state(follower) == before
    assert follower.count_leading_rows_already_stored([]) == 0


@pytest.mark.parametrize(
    ("fact", "actor"),
    [
        (facts.RenewalFailed("a1", "x" * 1025), "test"),
        (member_joined("web2", "not hex"), "test"),
        (facts.EnrollmentOpened(), "x" * 1025),
    ],
    ids=["long text", "invalid id", "long actor"],
)
def test_entry_that_followers_could_not_decode_is_not_written(
    ledger_pair: Pair, fact: AnyFact, actor: str
) -> None:
    """One such entry would permanently block replication and rebuilding the derived tables."""
    primary, _follower = ledger_pair
    before = snapshot_ledger_state(primary)
    primary.begin()
    with pytest.raises(ValueError, match=r"cannot be decoded|actor of .* is too long"):
        primary.append(fact, actor=actor, now=NOW)
    assert snapshot_ledger_state(primary) == before
    primary.append(facts.EnrollmentOpened(), actor="x" * 1024, now=NOW)
    primary.commit()


# Positions and pages.


@given(st.integers(0, 2**53))
def test_fork_search_samples_recent_journal_positions_more_densely_than_old_ones(head: int) -> None:
    """Dense sampling of recent entries limits what a follower refetches after its journal diverges.

    The follower refetches at most as many extra entries as the fork is long.
    """
    chosen = sample_sequences_to_find_divergence(head)
    assert len(chosen) <= MARKS_MAX
    assert list(chosen) == sorted(set(chosen), reverse=True)
    assert (chosen[0], chosen[-1]) == (head, 0)
    assert set(range(head, max(head - 8, -1), -1)) <= set(chosen)
    assert head == 0 or 1 in chosen
    for newer, older in pairwise(chosen):
        assert newer - older <= max(2, head - newer + 2)


def test_sampled_journal_positions_list_rows_newest_first_and_end_with_genesis(
    ledger_pair: Pair,
) -> None:
    primary, follower = ledger_pair
    rows = primary.read_rows_after_sequence(0, UNLIMITED_BYTES)
    assert primary.sample_journal_positions() == (
        *(get_journal_position(row) for row in reversed(rows)),
        GENESIS,
    )
    assert follower.sample_journal_positions() == (GENESIS,)
    assert primary.get_position_at_sequence(3) == get_journal_position(rows[2])
    with pytest.raises(ValueError, match="sequence=5"):
        primary.get_position_at_sequence(5)


def test_find_common_position_returns_newest_match_of_sequence_and_hash(
    ledger_pair: Pair,
) -> None:
    primary, follower = ledger_pair
    write(follower, mesh_created())
    second = primary.get_position_at_sequence(2)
    foreign = JournalPosition(4, second.hash)
    assert (
        primary.find_common_position(
            (GENESIS, foreign, second, primary.get_position_at_sequence(1))
        )
        == second
    )
    assert primary.find_common_position(follower.sample_journal_positions()) == GENESIS
    assert primary.find_common_position((JournalPosition(0, "11" * 32), foreign)) is None
    assert primary.find_common_position(()) is None


def test_page_is_limited_by_bytes_and_count_but_has_at_least_one_row(
    ledger_pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary, _follower = ledger_pair
    rows = primary.read_rows_after_sequence(0, UNLIMITED_BYTES)
    two = estimate_max_replicated_size_bytes(rows[1]) + estimate_max_replicated_size_bytes(rows[2])
    assert primary.read_rows_after_sequence(1, two) == rows[1:3]
    assert primary.read_rows_after_sequence(1, two - 1) == rows[1:2]
    assert primary.read_rows_after_sequence(1, 0) == rows[1:2]
    assert primary.read_rows_after_sequence(4, UNLIMITED_BYTES) == []
    monkeypatch.setattr(replica, "ROWS_MAX", 3)
    assert primary.read_rows_after_sequence(0, UNLIMITED_BYTES) == rows[:3]


def test_page_queries_use_the_primary_key(ledger_pair: Pair) -> None:
    primary, _follower = ledger_pair
    for statement in (
        journal_queries._ROWS,
        journal_queries._ROW,
        replica._HASHES,
        replica._NEAREST,
    ):
        values = (1, 2)[: statement.count("?")]
        plan = primary._connection.execute(f"EXPLAIN QUERY PLAN {statement}", values).fetchall()
        assert [line[3].split(" (")[0] for line in plan] == [
            "SEARCH journal USING INTEGER PRIMARY KEY"
        ]


def test_journal_line_round_trips_to_the_same_row(ledger_pair: Pair) -> None:
    primary, _follower = ledger_pair
    rows = primary.read_rows_after_sequence(0, UNLIMITED_BYTES)
    assert (
        build_row_from_replicated_entry(
            get_journal_position(rows[1]), convert_row_to_replicated_entry(rows[2])
        )
        == rows[2]
    )
    assert (
        build_rows_from_replicated_entries(GENESIS, map(convert_row_to_replicated_entry, rows))
        == rows
    )
    altered = msgspec.structs.replace(rows[0], actor="eve")
    assert (
        build_rows_from_replicated_entries(
            GENESIS, map(convert_row_to_replicated_entry, [altered, *rows[1:]])
        )[-1].hash
        != rows[-1].hash
    )


def test_count_shared_rows_stops_at_first_difference(ledger_pair: Pair) -> None:
    primary, follower = ledger_pair
    rows = primary.read_rows_after_sequence(0, UNLIMITED_BYTES)
    install_replicated_entries(follower, rows[:3])
    write(follower, make_member_revoked_record("a1"))
    assert [
        follower.count_leading_rows_already_stored(rows),
        follower.count_leading_rows_already_stored(rows[1:3]),
        follower.count_leading_rows_already_stored(rows[3:]),
    ] == [
        3,
        2,
        0,
    ]

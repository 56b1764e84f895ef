"""Last-writer-wins registers of the roster: the enrollment state and member roles."""

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.server.cluster.replication.logic.conflict_resolution import resolve_conflicts
from broker.server.cluster.replication.logic.merge import (
    ENROLLMENT,
    ConflictReviewOpened,
    Entry,
    JoinEntry,
    LastWriterWinsWrite,
    MergeEntrySet,
    PromotionEntry,
    RevocationEntry,
    make_member_role_register_key,
)
from broker.wire.journal.logical_timestamps import LogicalTimestamp
from tests.broker.server.cluster.replication.timestamps import make_logical_timestamp
from tests.support.ledger import merge_model
from tests.support.ledger.merge_model import make_entry_set, merge_entry_sets

LAST = LogicalTimestamp(9, 99, "zz", "ff")


def records_after_enrollment_closed(*entries: Entry) -> MergeEntrySet:
    """Return a set of journal records: enrollment closed, followed by `entries`."""
    first = LastWriterWinsWrite(make_logical_timestamp(1, 1), ENROLLMENT, "closed")
    return make_entry_set([first, *entries])


SEEN = frozenset({make_logical_timestamp(1, 1)})


def test_write_from_the_later_term_wins_and_the_other_is_listed_for_review() -> None:
    value = records_after_enrollment_closed(
        LastWriterWinsWrite(make_logical_timestamp(1, 30), ENROLLMENT, "open", SEEN),
        LastWriterWinsWrite(make_logical_timestamp(2, 12, "boreas"), ENROLLMENT, "closed", SEEN),
    )
    assert not value.enrollment_open
    [verdict] = resolve_conflicts(value)
    assert (verdict.rule, verdict.losing_member_id) == ("enrollment", "")
    assert (verdict.kept.value, verdict.lost.value) == ("closed", "open")
    assert (verdict.kept.logical_time, verdict.lost.logical_time) == (
        make_logical_timestamp(2, 12, "boreas"),
        make_logical_timestamp(1, 30),
    )


def test_overwriting_a_write_that_the_writer_had_already_replicated_is_not_a_conflict() -> None:
    value = records_after_enrollment_closed(
        LastWriterWinsWrite(make_logical_timestamp(1, 30), ENROLLMENT, "open", SEEN),
        LastWriterWinsWrite(
            make_logical_timestamp(2, 12),
            ENROLLMENT,
            "closed",
            SEEN | {make_logical_timestamp(1, 30)},
        ),
    )
    assert resolve_conflicts(value) == ()


def test_conflict_is_reported_only_if_the_losing_sides_last_write_has_another_value() -> None:
    line = [
        LastWriterWinsWrite(make_logical_timestamp(1, 30), ENROLLMENT, "open", SEEN),
        LastWriterWinsWrite(
            make_logical_timestamp(1, 31),
            ENROLLMENT,
            "closed",
            SEEN | {make_logical_timestamp(1, 30)},
        ),
    ]
    assert (
        resolve_conflicts(
            records_after_enrollment_closed(
                *line,
                LastWriterWinsWrite(make_logical_timestamp(2, 12), ENROLLMENT, "closed", SEEN),
            )
        )
        == ()
    )
    [verdict] = resolve_conflicts(
        records_after_enrollment_closed(
            *line, LastWriterWinsWrite(make_logical_timestamp(2, 12), ENROLLMENT, "open", SEEN)
        )
    )
    assert verdict.lost.logical_time == make_logical_timestamp(1, 31)


def test_conflict_that_already_awaits_operator_review_is_not_reported_again() -> None:
    value = records_after_enrollment_closed(
        LastWriterWinsWrite(make_logical_timestamp(1, 30), ENROLLMENT, "open", SEEN),
        LastWriterWinsWrite(make_logical_timestamp(2, 12), ENROLLMENT, "closed", SEEN),
    )
    [verdict] = resolve_conflicts(value)
    assert (
        resolve_conflicts(
            merge_entry_sets(value, make_entry_set([ConflictReviewOpened(LAST, verdict.review_id)]))
        )
        == ()
    )
    assert resolve_conflicts(
        merge_entry_sets(value, make_entry_set([ConflictReviewOpened(LAST, "another")]))
    ) == (verdict,)


def test_role_conflict_of_revoked_member_is_not_reported() -> None:
    roles = [
        LastWriterWinsWrite(
            make_logical_timestamp(1, 3), make_member_role_register_key("a1"), "member"
        ),
        LastWriterWinsWrite(
            make_logical_timestamp(1, 30),
            make_member_role_register_key("a1"),
            "standby",
            frozenset({make_logical_timestamp(1, 3)}),
        ),
        LastWriterWinsWrite(
            make_logical_timestamp(2, 12),
            make_member_role_register_key("a1"),
            "member",
            frozenset({make_logical_timestamp(1, 3)}),
        ),
    ]
    [verdict] = resolve_conflicts(make_entry_set(roles))
    assert (verdict.rule, verdict.subject) == ("role", "a1")
    assert (
        resolve_conflicts(
            make_entry_set([*roles, RevocationEntry(make_logical_timestamp(2, 13), "a1")])
        )
        == ()
    )


def _make_role_change_entries(
    member_id: str, *written: tuple[LogicalTimestamp, str]
) -> Iterable[Entry]:
    for stamp, role in written:
        yield LastWriterWinsWrite(stamp, make_member_role_register_key(member_id), role)
        if role == "primary":
            yield PromotionEntry(stamp, member_id)


def test_only_most_recently_promoted_member_is_primary() -> None:
    value = make_entry_set(
        [
            *_make_role_change_entries(
                "a1",
                (make_logical_timestamp(1, 2), "member"),
                (make_logical_timestamp(2, 9), "primary"),
            ),
            *_make_role_change_entries(
                "a2",
                (make_logical_timestamp(1, 3), "standby"),
                (make_logical_timestamp(3, 12), "primary"),
            ),
            *_make_role_change_entries("a3", (make_logical_timestamp(1, 4), "nominated")),
        ]
    )
    assert value.primary == "a2"
    assert [merge_model.get_role(value, member) for member in ("a1", "a2", "a3")] == [
        "standby",
        "primary",
        "nominated",
    ]


def test_without_promotions_first_member_to_join_as_primary_is_primary() -> None:
    value = make_entry_set(
        [
            JoinEntry(make_logical_timestamp(1, 2), "a1", "db"),
            LastWriterWinsWrite(
                make_logical_timestamp(1, 2), make_member_role_register_key("a1"), "primary"
            ),
            JoinEntry(make_logical_timestamp(1, 9), "a2", "web1"),
            LastWriterWinsWrite(
                make_logical_timestamp(1, 9), make_member_role_register_key("a2"), "primary"
            ),
        ]
    )
    assert (value.primary, merge_model.get_role(value, "a2")) == ("a1", "standby")


_any_stamp = st.builds(
    LogicalTimestamp,
    st.integers(0, 2**53 - 1),
    st.integers(0, 2**53 - 1),
    st.from_regex(r"[a-z0-9]([a-z0-9.-]{0,8}[a-z0-9])?", fullmatch=True),
    st.text("0123456789abcdef", max_size=4),
)


@pytest.mark.long
@given(_any_stamp, _any_stamp)
def test_timestamp_sort_key_bytes_order_like_timestamps(
    one: LogicalTimestamp, two: LogicalTimestamp
) -> None:
    """SQLite compares the stored keys byte by byte."""
    same_row = LogicalTimestamp(one.term, one.sequence, two.node, two.incarnation)
    for other in (two, same_row):
        by_text = one.sort_key.encode() < other.sort_key.encode()
        assert by_text == (one < other)


@pytest.mark.parametrize(
    ("older", "younger"),
    [
        (make_logical_timestamp(1, 90), make_logical_timestamp(2, 3)),
        (make_logical_timestamp(2, 3), make_logical_timestamp(2, 4)),
        (make_logical_timestamp(2, 3), make_logical_timestamp(2, 3, "boreas")),
        (LogicalTimestamp(2, 3, "atlas", "01"), LogicalTimestamp(2, 3, "atlas", "02")),
        (make_logical_timestamp(2, 3, "a"), make_logical_timestamp(2, 3, "a-b")),
    ],
)
def test_timestamps_order_by_term_sequence_node_and_incarnation(
    older: LogicalTimestamp, younger: LogicalTimestamp
) -> None:
    assert older < younger
    assert older.sort_key < younger.sort_key

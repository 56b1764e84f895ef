"""What a primary appends when it merges a former primary's unreplicated journal entries."""

from collections.abc import Iterable, Sequence

import pytest
from msgspec.structs import replace

from broker.common.errors import MalformedMessageError, StaleTermError, UnknownKindError
from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_resolution import (
    ConflictingRecord,
    ConflictResolution,
    JournalMergeQueries,
    UnreplicatedEntry,
    plan_merge_of_unreplicated_entries,
    resolve_conflicts,
)
from broker.server.cluster.replication.logic.merge_entries import build_merge_entry_set
from broker.wire.cluster.replication import ReplicatedJournalEntry, UnreplicatedJournalEntry
from broker.wire.codec import decode_journal_record, encode_journal_record
from broker.wire.ids import Role
from broker.wire.journal import facts
from broker.wire.journal.facts import (
    AnyFact,
    MemberRevoked,
    MergeConflict,
    RecordMergedFromFormerPrimary,
    RecordOrigin,
)
from broker.wire.journal.logical_timestamps import (
    LogicalTimestamp,
    TimestampedFact,
    get_original_logical_timestamp,
)
from broker.wire.node import NodeEndpoint
from tests.support.ledger import merge_model

NOW = UnixSeconds(1_700_000_000)


class FakeJournal:
    """A list-backed `JournalMergeQueries` for the primary that performs the merge."""

    def __init__(self, term: int, *rows: AnyFact, after: int = 10) -> None:
        self.term = term
        self.rows: list[tuple[LogicalTimestamp, AnyFact]] = []
        self._next = after + 1
        self.append(rows)

    def append(self, rows: Iterable[AnyFact]) -> None:
        """Append journal records in the primary's own term."""
        for fact in rows:
            self.rows.append((LogicalTimestamp(self.term, self._next, "boreas", "bb", NOW), fact))
            self._next += 1

    def contains_original_entry(self, origin: RecordOrigin) -> bool:
        """Return whether the former primary's entry with this origin has already been copied."""
        adopted = [fact for _, fact in self.rows if isinstance(fact, RecordMergedFromFormerPrimary)]
        return any(fact.origin.hash == origin.hash for fact in adopted)

    def find_potential_conflicts(self, _fact: AnyFact) -> list[TimestampedFact]:
        """Return all journal records, a superset of those that could conflict with `_fact`."""
        return [
            (get_original_logical_timestamp(fact.origin), decode_journal_record(fact.payload))
            if isinstance(fact, RecordMergedFromFormerPrimary)
            else (stamp, fact)
            for stamp, fact in self.rows
        ]

    def has_review(self, review_id: str) -> bool:
        """Return whether a merge conflict with this review ID has been recorded."""
        listed = [fact for _, fact in self.rows if isinstance(fact, MergeConflict)]
        return any(fact.review_id == review_id for fact in listed)


def plan_single_entry_merge(
    one: UnreplicatedEntry, journal: JournalMergeQueries
) -> tuple[AnyFact, ...]:
    """Return the records that a split-brain merge would append for one unreplicated entry."""
    return plan_merge_of_unreplicated_entries((one,), journal)


def make_unreplicated_entry(
    sequence: int, fact: AnyFact, term: int = 1, node: str = "atlas"
) -> UnreplicatedEntry:
    """Return a journal entry that another primary wrote and did not replicate."""
    return merge_model.make_unreplicated(
        RecordOrigin(term, sequence, node, "aa", NOW, "ann", f"{term:04x}{sequence:04x}"), fact
    )


def make_submitted_journal_entry(
    sequence: int, fact: AnyFact, payload: bytes = b""
) -> UnreplicatedJournalEntry:
    """Return an unreplicated journal entry in the form that a former primary submits."""
    tag = str(fact.__struct_config__.tag)
    row = ReplicatedJournalEntry(
        1, NOW, "atlas", "aa", "ann", tag, payload or encode_journal_record(fact)
    )
    return UnreplicatedJournalEntry(sequence, f"{sequence:04x}", row)


def make_member_joined_record(
    member_id: str, host: str = "db", role: Role = "member"
) -> facts.MemberJoined:
    """Return a `MemberJoined` journal record."""
    endpoint = NodeEndpoint(host, ("127.0.0.1",), 7642, 7643, f"{host}.lab.internal")
    return facts.MemberJoined(member_id, host, (), role, endpoint, "invite")


def make_invite_used_record(member_id: str, invite_id: str = "b1") -> facts.InviteUsed:
    return facts.InviteUsed(invite_id, member_id, "")


def make_certificate_issued_record(member_id: str, key: str) -> facts.CertificateIssued:
    """Return a `CertificateIssued` journal record for `key`."""
    ends = (UnixSeconds(NOW + 100), UnixSeconds(NOW + 60))
    return facts.CertificateIssued(member_id, f"{key}0{member_id[1:]}", key, NOW, *ends, b"der")


def get_revoked_member_ids(appended: Sequence[AnyFact]) -> list[str]:
    """Return the IDs of the members that these journal records revoke."""
    return [fact.member_id for fact in appended if isinstance(fact, MemberRevoked)]


def get_merged_sequence_numbers(appended: Sequence[AnyFact]) -> list[int]:
    """Return the sequence numbers that the copied entries had in the former primary's journal."""
    return [
        fact.origin.sequence for fact in appended if isinstance(fact, RecordMergedFromFormerPrimary)
    ]


def get_recorded_conflicts(appended: Sequence[AnyFact]) -> list[tuple[str, str]]:
    """Return the rule and subject of each merge conflict in these journal records."""
    return [(fact.rule, fact.subject) for fact in appended if isinstance(fact, MergeConflict)]


def test_entry_merged_from_a_former_primary_keeps_its_payload_and_origin() -> None:
    fact = facts.JoinRefused("db", "10.0.0.7", "throttled")
    [row] = plan_single_entry_merge(make_unreplicated_entry(12, fact), FakeJournal(2))
    assert isinstance(row, RecordMergedFromFormerPrimary)
    assert (row.event, decode_journal_record(row.payload)) == ("join.refused", fact)
    assert get_original_logical_timestamp(row.origin) == LogicalTimestamp(1, 12, "atlas", "aa", NOW)
    assert (row.origin.actor, row.origin.at) == ("ann", NOW)


def test_merging_the_same_entries_twice_changes_nothing() -> None:
    """A page can be submitted twice, and two journals can share an unreplicated entry."""
    journal = FakeJournal(2)
    page = (
        make_unreplicated_entry(12, make_member_joined_record("a1")),
        make_unreplicated_entry(13, facts.EnrollmentOpened()),
    )
    journal.append(plan_merge_of_unreplicated_entries(page, journal))
    assert plan_merge_of_unreplicated_entries(page, journal) == ()
    assert get_merged_sequence_numbers(
        plan_merge_of_unreplicated_entries(
            (*page, make_unreplicated_entry(14, facts.AuthorityLocked())), journal
        )
    ) == [14]
    assert get_merged_sequence_numbers(
        plan_merge_of_unreplicated_entries((page[0], page[0]), FakeJournal(2))
    ) == [12]


def test_entry_passed_on_by_several_primaries_is_identified_by_its_original_writer() -> None:
    """Identifying an entry by its last sender would let a later merge append it a second time."""
    first = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_joined_record("a1")), FakeJournal(2)
    )[0]
    assert isinstance(first, RecordMergedFromFormerPrimary)
    again = RecordMergedFromFormerPrimary(
        make_unreplicated_entry(5, first).origin, "merge.adopted", encode_journal_record(first)
    )
    journal = FakeJournal(3)
    for nested in (first, again):
        [row] = plan_single_entry_merge(
            UnreplicatedEntry.from_submitted_entry(make_submitted_journal_entry(20, nested)),
            FakeJournal(3),
        )
        assert row == first
    journal.append([first])
    assert (
        plan_single_entry_merge(
            UnreplicatedEntry.from_submitted_entry(make_submitted_journal_entry(20, first)), journal
        )
        == ()
    )


def test_unreplicated_entry_with_an_undecodable_payload_is_rejected() -> None:
    wrapped = RecordMergedFromFormerPrimary(
        make_unreplicated_entry(1, make_member_joined_record("a1")).origin, "member.joined", b"\xc1"
    )
    for payload in (b"\xc1", encode_journal_record(wrapped)):
        with pytest.raises(MalformedMessageError):
            UnreplicatedEntry.from_submitted_entry(
                make_submitted_journal_entry(12, wrapped, payload)
            )
    with pytest.raises(UnknownKindError):
        UnreplicatedEntry.from_submitted_entry(
            make_submitted_journal_entry(12, wrapped, b"\x81\xa4kind\xa9no.such.x")
        )


def test_unreplicated_entry_from_the_current_or_a_later_term_is_rejected() -> None:
    """A merged entry whose term is not older could override this primary's later writes."""
    for term in (2, 3):
        with pytest.raises(StaleTermError):
            plan_single_entry_merge(
                make_unreplicated_entry(12, facts.EnrollmentClosed(), term), FakeJournal(2)
            )
    assert get_merged_sequence_numbers(
        plan_single_entry_merge(
            make_unreplicated_entry(12, facts.EnrollmentClosed(), 2), FakeJournal(3)
        )
    ) == [12]


def test_older_member_from_a_former_primary_revokes_a_newer_one_with_the_same_hostname() -> None:
    """The revocation is written first, so two members never hold the name at once."""
    journal = FakeJournal(2, make_member_joined_record("a2"))
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_joined_record("a1")), journal
    )
    assert [type(row).__name__ for row in rows] == [
        "MemberRevoked",
        "RecordMergedFromFormerPrimary",
        "MergeConflict",
    ]
    assert get_revoked_member_ids(rows) == ["a2"]
    assert get_recorded_conflicts(rows) == [("hostname", "db")]
    revoked = rows[0]
    assert isinstance(revoked, MemberRevoked)
    assert (revoked.host, revoked.reason.split(":")[0]) == ("db", "merge")


def test_split_brain_merge_revokes_a_newer_member_with_a_taken_name_before_adding_it() -> None:
    journal = FakeJournal(3)
    journal.append(
        plan_single_entry_merge(
            make_unreplicated_entry(12, make_member_joined_record("a1")), journal
        )
    )
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_joined_record("a2"), 2, "caldera"), journal
    )
    assert get_revoked_member_ids(rows) == ["a2"]
    assert isinstance(rows[0], MemberRevoked)


def test_hostname_of_revoked_member_causes_no_conflict() -> None:
    journal = FakeJournal(
        2, make_member_joined_record("a2"), facts.MemberRevoked("a2", "db", "stolen")
    )
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_joined_record("a1")), journal
    )
    assert (get_revoked_member_ids(rows), get_recorded_conflicts(rows)) == ([], [])


def test_join_from_a_former_primary_causes_no_conflict_if_the_same_page_revokes_it() -> None:
    page = (
        make_unreplicated_entry(12, make_member_joined_record("a1")),
        make_unreplicated_entry(13, facts.MemberRevoked("a1", "db", "stolen")),
    )
    rows = plan_merge_of_unreplicated_entries(page, FakeJournal(2, make_member_joined_record("a2")))
    assert get_revoked_member_ids(rows) == []
    assert get_merged_sequence_numbers(rows) == [12, 13]


def test_member_stays_revoked_when_its_join_arrives_later_from_a_former_primary() -> None:
    journal = FakeJournal(2, facts.MemberRevoked("a1", "db", "stolen"))
    rows = plan_merge_of_unreplicated_entries(
        (
            make_unreplicated_entry(12, make_member_joined_record("a1")),
            make_unreplicated_entry(13, make_certificate_issued_record("a1", "c1")),
        ),
        journal,
    )
    journal.append(rows)
    assert build_merge_entry_set(journal.rows).active_member_ids == frozenset()


def test_invite_used_on_both_sides_of_a_partition_revokes_the_newer_member() -> None:
    journal = FakeJournal(2, make_invite_used_record("a2"), make_member_joined_record("a2", "web1"))
    rows = plan_merge_of_unreplicated_entries(
        (
            make_unreplicated_entry(12, make_invite_used_record("a1")),
            make_unreplicated_entry(13, make_member_joined_record("a1")),
        ),
        journal,
    )
    assert get_revoked_member_ids(rows) == ["a2"]
    assert get_recorded_conflicts(rows) == [("invite", "b1")]


def test_split_brain_merge_revokes_the_second_user_of_an_invite_before_adding_it() -> None:
    journal = FakeJournal(3, make_member_joined_record("a9", "mail"))
    journal.append(
        plan_single_entry_merge(make_unreplicated_entry(12, make_invite_used_record("a1")), journal)
    )
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_invite_used_record("a2"), 2, "caldera"), journal
    )
    assert get_revoked_member_ids(rows) == ["a2"]
    journal.append(rows)
    journal.append(
        plan_single_entry_merge(
            make_unreplicated_entry(13, make_member_joined_record("a2"), 2, "caldera"), journal
        )
    )
    assert build_merge_entry_set(journal.rows).active_member_ids == {"a9"}


def test_conflict_resolved_by_earlier_release_is_not_reversed() -> None:
    """Earlier releases compared terms and kept the newer member, which is now the only one left."""
    journal = FakeJournal(3, make_invite_used_record("a2"), make_member_joined_record("a2", "web1"))
    first, second = (
        journal.rows[0][0],
        LogicalTimestamp(2, 12, "caldera", "cc", UnixSeconds(NOW - 9)),
    )
    verdict = ConflictResolution(
        "invite", "b1", ConflictingRecord(first, "a2", ""), ConflictingRecord(second, "a1", "")
    )
    origin = RecordOrigin(second.term, 12, "caldera", "cc", second.at, "ann", "cccc")
    payload = encode_journal_record(make_invite_used_record("a1"))
    journal.append(
        [
            MemberRevoked("a1", "db", "merge: invite b1 is older elsewhere"),
            RecordMergedFromFormerPrimary(origin, "invite.used", payload),
            MergeConflict(verdict.review_id, "invite", "b1", "member a2", "member a1"),
        ]
    )
    assert get_revoked_member_ids(
        plan_single_entry_merge(make_unreplicated_entry(12, make_invite_used_record("a3")), journal)
    ) == ["a3"]


def test_invite_admits_no_second_member_even_if_its_first_user_was_revoked() -> None:
    journal = FakeJournal(2, make_invite_used_record("a2"), make_member_joined_record("a2", "web1"))
    page = (
        make_unreplicated_entry(12, make_invite_used_record("a1")),
        make_unreplicated_entry(13, make_member_joined_record("a1")),
        make_unreplicated_entry(14, facts.MemberRevoked("a1", "db", "stolen")),
    )
    assert get_revoked_member_ids(plan_merge_of_unreplicated_entries(page, journal)) == ["a2"]


def test_totp_step_used_on_both_sides_revokes_newer_member() -> None:
    ours = (
        facts.TOTPStepUsed(7, "c2"),
        make_member_joined_record("a2", "web1"),
        make_certificate_issued_record("a2", "c2"),
    )
    page = (
        make_unreplicated_entry(12, facts.TOTPStepUsed(7, "c1")),
        make_unreplicated_entry(13, make_member_joined_record("a1")),
        make_unreplicated_entry(14, make_certificate_issued_record("a1", "c1")),
    )
    rows = plan_merge_of_unreplicated_entries(page, FakeJournal(2, *ours))
    assert get_revoked_member_ids(rows) == ["a2"]
    assert get_recorded_conflicts(rows) == [("totp", "7")]
    journal = FakeJournal(2, *ours)
    for one in page:
        journal.append(plan_single_entry_merge(one, journal))
    assert build_merge_entry_set(journal.rows).active_member_ids == {"a1"}


def test_second_user_of_a_totp_code_is_revoked_once_its_certificate_entry_arrives() -> None:
    """A TOTP record names only a key, and the certificate record links that key to a member."""
    journal = FakeJournal(3)
    journal.append(
        plan_single_entry_merge(make_unreplicated_entry(12, facts.TOTPStepUsed(7, "c1")), journal)
    )
    page: tuple[AnyFact, ...] = (
        facts.TOTPStepUsed(7, "c2"),
        make_member_joined_record("a2", "web1"),
        make_certificate_issued_record("a2", "c2"),
    )
    for number, fact in enumerate(page, start=12):
        journal.append(
            plan_single_entry_merge(make_unreplicated_entry(number, fact, 2, "caldera"), journal)
        )
    assert build_merge_entry_set(journal.rows).active_member_ids == frozenset()
    assert [fact.member_id for _, fact in journal.rows if isinstance(fact, MemberRevoked)] == ["a2"]


def test_conflict_over_opening_enrollment_keeps_the_later_term_and_is_listed_for_review() -> None:
    journal = FakeJournal(2, facts.EnrollmentOpened())
    rows = plan_single_entry_merge(make_unreplicated_entry(12, facts.EnrollmentClosed()), journal)
    assert get_merged_sequence_numbers(rows) == [12]
    assert get_recorded_conflicts(rows) == [("enrollment", "enrollment")]
    [conflict] = [row for row in rows if isinstance(row, MergeConflict)]
    assert conflict.kept == "open, by boreas in term 2, row 11"
    assert conflict.lost == "closed, by atlas in term 1, row 12"


def test_opening_or_closing_enrollment_is_no_conflict_unless_the_other_side_disagrees() -> None:
    assert (
        get_recorded_conflicts(
            plan_single_entry_merge(
                make_unreplicated_entry(12, facts.EnrollmentOpened()), FakeJournal(2)
            )
        )
        == []
    )
    same = FakeJournal(2, facts.EnrollmentClosed())
    assert (
        get_recorded_conflicts(
            plan_single_entry_merge(make_unreplicated_entry(12, facts.EnrollmentClosed()), same)
        )
        == []
    )


def test_overwriting_a_replicated_write_is_not_a_conflict() -> None:
    """A promoted node had already replicated all rows before the first row of its own term."""
    promoted = facts.FailoverPromoted("a9", "mail", "silence", "beats")
    journal = FakeJournal(1, facts.EnrollmentOpened(), after=4)
    journal.term = 3
    page = (
        make_unreplicated_entry(12, promoted, 2, "caldera"),
        make_unreplicated_entry(13, facts.EnrollmentClosed(), 2, "caldera"),
    )
    assert get_recorded_conflicts(plan_merge_of_unreplicated_entries(page, journal)) == []
    behind = FakeJournal(1, facts.EnrollmentOpened(), after=12)
    behind.term = 3
    assert get_recorded_conflicts(plan_merge_of_unreplicated_entries(page, behind)) == [
        ("enrollment", "enrollment")
    ]


def test_role_conflict_keeps_last_write_and_is_listed_by_host() -> None:
    journal = FakeJournal(
        1, make_member_joined_record("a2", "boreas"), facts.StandbyReady("a2", "boreas"), after=2
    )
    journal.term = 2
    journal.append([facts.FailoverPromoted("a2", "boreas", "silence", "beats")])
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, facts.StandbyRemoved("a2", "boreas", "retired")), journal
    )
    assert get_recorded_conflicts(rows) == [("role", "boreas")]
    journal.append(rows)
    assert merge_model.get_role(build_merge_entry_set(journal.rows), "a2") == "primary"


def test_split_brain_merge_never_makes_a_member_primary() -> None:
    journal = FakeJournal(2, make_member_joined_record("a1", "atlas", "primary"))
    journal.append(
        plan_single_entry_merge(
            make_unreplicated_entry(2, make_member_joined_record("a2", "web1", "primary")), journal
        )
    )
    value = build_merge_entry_set(journal.rows)
    assert (value.primary, merge_model.get_role(value, "a2")) == ("a1", "standby")


def test_conflict_recorded_by_other_side_is_not_recorded_again() -> None:
    other = FakeJournal(2, make_member_joined_record("a2"))
    judged = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_joined_record("a1")), other
    )
    [conflict] = [row for row in judged if isinstance(row, MergeConflict)]
    journal = FakeJournal(3, make_member_joined_record("a2"))
    journal.rows[0] = (other.rows[0][0], journal.rows[0][1])
    page = (
        make_unreplicated_entry(12, make_member_joined_record("a1")),
        make_unreplicated_entry(13, conflict),
    )
    assert get_recorded_conflicts(plan_merge_of_unreplicated_entries(page, journal)) == []
    assert get_revoked_member_ids(plan_merge_of_unreplicated_entries(page, journal)) == ["a2"]


def test_no_conflicts_remain_after_merging_by_page_or_one_entry_at_a_time() -> None:
    ours = (
        facts.EnrollmentOpened(),
        *(
            facts.TOTPStepUsed(7, "c2"),
            make_member_joined_record("a2", "web1"),
            make_certificate_issued_record("a2", "c2"),
        ),
        *(make_invite_used_record("a4"), make_member_joined_record("a4", "db")),
    )
    theirs: tuple[AnyFact, ...] = (
        facts.EnrollmentClosed(),
        *(make_invite_used_record("a3"), make_member_joined_record("a3", "mail")),
        *(
            facts.TOTPStepUsed(7, "c1"),
            make_member_joined_record("a1", "db"),
            make_certificate_issued_record("a1", "c1"),
        ),
    )
    page = tuple(make_unreplicated_entry(11 + number, fact) for number, fact in enumerate(theirs))
    at_once, one_by_one = FakeJournal(2, *ours), FakeJournal(2, *ours)
    at_once.append(plan_merge_of_unreplicated_entries(page, at_once))
    for one in page:
        one_by_one.append(plan_single_entry_merge(one, one_by_one))
    for journal in (at_once, one_by_one):
        assert resolve_conflicts(build_merge_entry_set(journal.rows)) == ()
        assert build_merge_entry_set(journal.rows).active_member_ids == {"a1", "a3"}


def test_restored_primary_keeps_its_hostname_against_older_join() -> None:
    """A restored primary has a new identity, so it would lose under the usual oldest-wins rule."""
    journal = FakeJournal(
        3, replace(make_member_joined_record("a3"), role="primary", method=facts.RESTORE_METHOD)
    )
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_joined_record("a2"), 2), journal
    )
    assert get_revoked_member_ids(rows) == ["a2"]
    assert get_recorded_conflicts(rows) == [("restored", "db")]


def make_member_renamed_record(
    member_id: str, host: str, before: str = "db"
) -> facts.MemberRenamed:
    """Return a `MemberRenamed` journal record."""
    endpoint = NodeEndpoint(host, ("127.0.0.1",), 7642, 7643, f"{host}.lab.internal")
    return facts.MemberRenamed(member_id, before, host, (), endpoint)


def test_rename_and_join_to_same_hostname_keeps_older_member() -> None:
    journal = FakeJournal(2)
    journal.append((make_member_joined_record("a1", "db"), make_member_joined_record("a2", "mail")))
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_renamed_record("a1", "mail")), journal
    )
    assert get_revoked_member_ids(rows) == ["a2"]
    assert get_recorded_conflicts(rows) == [("hostname", "mail")]


def test_hostname_freed_by_rename_causes_no_conflict() -> None:
    journal = FakeJournal(2)
    journal.append(
        (make_member_joined_record("a1", "db"), make_member_renamed_record("a1", "mail"))
    )
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_joined_record("a2", "db")), journal
    )
    assert (get_revoked_member_ids(rows), get_recorded_conflicts(rows)) == ([], [])


def test_member_renamed_on_both_sides_is_listed_under_later_name() -> None:
    journal = FakeJournal(2)
    journal.append(
        (make_member_joined_record("a1", "db"), make_member_renamed_record("a1", "mail"))
    )
    rows = plan_single_entry_merge(
        make_unreplicated_entry(12, make_member_renamed_record("a1", "files")), journal
    )
    assert get_revoked_member_ids(rows) == []
    assert get_recorded_conflicts(rows) == [("name", "mail")]

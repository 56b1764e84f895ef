"""Conflict resolution in a split-brain merge, when entries arrive one at a time.

The entries are those that a former primary wrote but did not replicate.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_resolution import (
    UnreplicatedEntry,
    plan_merge_of_unreplicated_entries,
)
from broker.server.ledger.ledger import Ledger
from broker.wire.codec import encode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.facts import (
    AnyFact,
    MemberRevoked,
    MergeConflict,
    RecordMergedFromFormerPrimary,
)
from tests.support.ledger import merge_model
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    make_failover_promoted_record,
    make_invite_created_record,
    make_member_revoked_record,
    make_merged_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, write


@pytest.fixture
def ledger(home: Path) -> Iterator[Ledger]:
    """A primary's ledger in term 3. Its tables are checked against the journal afterward."""
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        member_joined("atlas", "f1", "primary"),
        member_joined("boreas", "f2"),
    )
    write(ledger, make_invite_created_record("b1"), facts.StandbyReady("f2", "boreas"))
    ledger.set_term(3)
    write(ledger, make_failover_promoted_record("f1", "atlas"))
    yield ledger
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()


def merge_one_by_one(
    ledger: Ledger, term: int, *orphans: AnyFact, first: int = 50, later_s: int = 0
) -> list[AnyFact]:
    """Merge another primary's entries one at a time, and return all the records written.

    By default the entries are older than this ledger's own, with one second between terms.
    `later_s` shifts their timestamps forward.
    """
    written: list[AnyFact] = []
    for number, fact in enumerate(orphans):
        origin = make_merged_record(fact, term, first + number).origin
        origin = replace(origin, at=UnixSeconds(NOW - 10 + term + later_s))
        rows = plan_merge_of_unreplicated_entries(
            [UnreplicatedEntry(origin, fact, encode_journal_record(fact))], ledger
        )
        write(ledger, *rows, now=NOW + 5)
        written.extend(rows)
    return written


def get_revoked_member_ids(written: list[AnyFact]) -> list[str]:
    """Return the IDs of the members that the split-brain merge revoked."""
    return [fact.member_id for fact in written if isinstance(fact, MemberRevoked)]


def get_conflicts_for_review(written: list[AnyFact]) -> list[tuple[str, str]]:
    """Return the rule and subject of each split-brain conflict listed for operator review."""
    return [(fact.rule, fact.subject) for fact in written if isinstance(fact, MergeConflict)]


def make_totp_join_records(host: str, member_id: str, key: str) -> tuple[AnyFact, ...]:
    """Return the journal records that a TOTP join writes."""
    raw = certificate_issued(member_id, f"{key}0{member_id[1:]}")
    period = (raw.not_before, raw.not_after, raw.renew_at)
    certificate = facts.CertificateIssued(member_id, raw.serial, key, *period, raw.certificate)
    return facts.TOTPStepUsed(7, key), member_joined(host, member_id), certificate


def test_later_of_two_joins_with_one_name_is_revoked_whichever_primary_accepted_it(
    ledger: Ledger,
) -> None:
    write(ledger, member_joined("web1", "a3"))
    written = merge_one_by_one(ledger, 1, member_joined("web1", "a1"))
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        ["a3"],
        [("hostname", "web1")],
    )
    written = merge_one_by_one(ledger, 2, member_joined("web1", "a2"))
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        ["a2"],
        [("hostname", "web1")],
    )
    owner = ledger.member_by_host("web1")
    assert owner is not None
    assert owner.member_id == "a1"


def test_name_invite_and_totp_conflicts_are_decided_by_time_not_term(ledger: Ledger) -> None:
    write(ledger, member_joined("web1", "a3"))
    assert get_revoked_member_ids(
        merge_one_by_one(ledger, 1, member_joined("web1", "a1"), later_s=3_600)
    ) == ["a1"]
    write(ledger, facts.InviteUsed("b1", "a4", "dd"), member_joined("db", "a4"))
    late = (facts.InviteUsed("b1", "a5", "dd"), member_joined("files", "a5"))
    assert get_revoked_member_ids(merge_one_by_one(ledger, 1, *late, first=60, later_s=3_600)) == [
        "a5"
    ]
    invite = ledger.invite("b1")
    assert invite is not None
    assert invite.member_id == "a4"
    write(ledger, *make_totp_join_records("mail", "a6", "e6"))
    assert get_revoked_member_ids(
        merge_one_by_one(
            ledger, 1, *make_totp_join_records("print", "a7", "e7"), first=70, later_s=3_600
        )
    ) == ["a7"]
    assert (
        ledger.joined_with_already_spent_totp_code("e6"),
        ledger.joined_with_already_spent_totp_code("e7"),
    ) == (
        False,
        True,
    )


def test_wrong_clock_cannot_revoke_member_from_before_the_partition(ledger: Ledger) -> None:
    [before] = write(ledger, member_joined("web1", "a3"))
    ledger.set_term(4)
    renaming = facts.MemberRenamed("a3", "web1", "db", (), member_joined("db", "a3").endpoint)
    write(ledger, make_failover_promoted_record("f2", "boreas"), renaming)
    fact = member_joined("db", "a1")
    origin = make_merged_record(fact, before.term, before.sequence + 1, before.node).origin
    early = replace(origin, incarnation=before.incarnation, at=UnixSeconds(NOW - 86_000))
    assert get_revoked_member_ids(
        list(
            plan_merge_of_unreplicated_entries(
                [UnreplicatedEntry(early, fact, encode_journal_record(fact))], ledger
            )
        )
    ) == ["a1"]


def test_split_brain_join_of_an_already_revoked_member_causes_no_name_conflict(
    ledger: Ledger,
) -> None:
    write(ledger, make_member_revoked_record("a1"), member_joined("web1", "a3"))
    assert get_revoked_member_ids(merge_one_by_one(ledger, 1, member_joined("web1", "a1"))) == []
    owner = ledger.member_by_host("web1")
    assert owner is not None
    assert owner.member_id == "a3"


def test_later_of_two_joins_with_one_invite_is_revoked_whichever_primary_accepted_it(
    ledger: Ledger,
) -> None:
    write(ledger, facts.InviteUsed("b1", "a3", "dd"), member_joined("web1", "a3"))
    first = (facts.InviteUsed("b1", "a1", "dd"), member_joined("db", "a1"))
    written = merge_one_by_one(ledger, 1, *first)
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        ["a3"],
        [("invite", "b1")],
    )
    second = (facts.InviteUsed("b1", "a2", "dd"), member_joined("mail", "a2"))
    written = merge_one_by_one(ledger, 2, *second)
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        ["a2"],
        [("invite", "b1")],
    )
    assert [ledger.member_by_host(host) is None for host in ("web1", "db", "mail")] == [
        True,
        False,
        True,
    ]


def test_use_of_an_invite_that_the_other_primary_revoked_is_listed_for_review(
    ledger: Ledger,
) -> None:
    write(ledger, facts.InviteRevoked("b1"))
    written = merge_one_by_one(
        ledger, 1, facts.InviteUsed("b1", "a1", "dd"), member_joined("db", "a1")
    )
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        [],
        [("withdrawn", "b1")],
    )
    write(
        ledger,
        make_invite_created_record("b2"),
        facts.InviteUsed("b2", "a2", "dd"),
        member_joined("mail", "a2"),
    )
    written = merge_one_by_one(ledger, 2, facts.InviteRevoked("b2"))
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        [],
        [("withdrawn", "b2")],
    )
    write(ledger, make_member_revoked_record("a2", "mail"))
    assert (
        get_conflicts_for_review(merge_one_by_one(ledger, 2, facts.InviteRevoked("b2"), first=60))
        == []
    )


def test_no_resolution_is_written_when_the_losing_member_is_already_revoked(ledger: Ledger) -> None:
    write(
        ledger,
        facts.InviteUsed("b1", "a3", "dd"),
        member_joined("web1", "a3"),
        make_member_revoked_record("a3"),
    )
    written = merge_one_by_one(
        ledger, 1, facts.InviteUsed("b1", "a1", "dd"), member_joined("db", "a1")
    )
    assert [type(fact) for fact in written] == [
        RecordMergedFromFormerPrimary,
        RecordMergedFromFormerPrimary,
    ]
    write(
        ledger,
        *make_totp_join_records("mail", "a4", "e4"),
        make_member_revoked_record("a4", "mail"),
    )
    written = merge_one_by_one(ledger, 1, *make_totp_join_records("mail", "a5", "e5"), first=60)
    assert [type(fact) for fact in written] == [RecordMergedFromFormerPrimary] * 3


def test_later_of_two_joins_with_one_totp_code_is_revoked_on_either_primary(ledger: Ledger) -> None:
    write(ledger, *make_totp_join_records("web1", "a3", "e3"))
    written = merge_one_by_one(ledger, 1, *make_totp_join_records("db", "a1", "e1"))
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        ["a3"],
        [("totp", "7")],
    )
    written = merge_one_by_one(ledger, 2, *make_totp_join_records("mail", "a2", "e2"))
    assert (get_revoked_member_ids(written), get_conflicts_for_review(written)) == (
        ["a2"],
        [("totp", "7")],
    )
    assert ledger.member_count() == 3


def test_host_that_reused_a_totp_code_is_revoked_once_its_join_record_arrives(
    ledger: Ledger,
) -> None:
    merge_one_by_one(ledger, 1, facts.TOTPStepUsed(7, "e1"))
    merge_one_by_one(ledger, 2, facts.TOTPStepUsed(7, "e2"))
    written = merge_one_by_one(ledger, 2, *make_totp_join_records("mail", "a2", "e2")[1:], first=60)
    assert get_revoked_member_ids(written) == ["a2"]
    assert (
        get_revoked_member_ids(
            merge_one_by_one(ledger, 2, *make_totp_join_records("db", "a4", "e4")[1:], first=70)
        )
        == []
    )


def test_totp_code_used_by_three_hosts_revokes_each_later_host_once(ledger: Ledger) -> None:
    merge_one_by_one(ledger, 2, *make_totp_join_records("mail", "a2", "e2"))
    written = merge_one_by_one(ledger, 1, *make_totp_join_records("db", "a1", "e1"))
    assert get_revoked_member_ids(written) == ["a2"]
    assert get_revoked_member_ids(
        merge_one_by_one(ledger, 0, *make_totp_join_records("web1", "a0", "e0"))
    ) == ["a1"]
    assert ledger.member_count() == 3


def test_enrollment_and_role_conflicts_report_the_kept_and_the_discarded_value(
    ledger: Ledger,
) -> None:
    write(ledger, facts.EnrollmentOpened(), facts.StandbyRemoved("f2", "boreas", "retired"))
    theirs = (facts.EnrollmentClosed(), facts.StandbyNominated("f2", "boreas"))
    written = merge_one_by_one(ledger, 1, *theirs)
    assert get_conflicts_for_review(written) == [("enrollment", "enrollment"), ("role", "boreas")]
    texts = [(review.kept.split(",")[0], review.lost.split(",")[0]) for review in ledger.reviews(9)]
    assert texts == [("open", "closed"), ("member", "nominated")]


def test_writes_made_after_the_other_primary_was_promoted_count_as_concurrent(
    ledger: Ledger,
) -> None:
    """Writes made after the other primary took over are unknown to it, so they can conflict."""
    write(ledger, make_merged_record(facts.EnrollmentOpened(), 1, 30))
    write(ledger, make_merged_record(facts.StandbyNominated("f2", "boreas"), 1, 31))
    unseen = (facts.EnrollmentClosed(), facts.StandbyReady("f2", "boreas"))
    seen = (facts.EnrollmentOpened(), facts.StandbyRemoved("f2", "boreas", "retired"))
    written = merge_one_by_one(ledger, 2, make_failover_promoted_record("f2", "boreas"), first=20)
    assert get_conflicts_for_review(written) == [("role", "boreas")]
    written = merge_one_by_one(ledger, 2, unseen[0], unseen[1], first=50)
    assert get_conflicts_for_review(written) == [("enrollment", "enrollment")]
    written = merge_one_by_one(ledger, 2, *seen, first=60)
    assert get_conflicts_for_review(written) == []


def test_concurrent_writes_are_detected_when_the_promotion_arrived_on_an_earlier_page(
    ledger: Ledger,
) -> None:
    write(ledger, make_merged_record(facts.StandbyNominated("f2", "boreas"), 1, 31))
    merge_one_by_one(ledger, 2, make_failover_promoted_record("f1", "atlas"), first=20)
    written = merge_one_by_one(ledger, 2, facts.StandbyReady("f2", "boreas"), first=50)
    assert get_conflicts_for_review(written) == [("role", "boreas")]


def test_reviewed_conflict_is_not_listed_again(ledger: Ledger) -> None:
    write(ledger, facts.EnrollmentOpened())
    [_, conflict] = merge_one_by_one(ledger, 1, facts.EnrollmentClosed())
    assert isinstance(conflict, MergeConflict)
    write(ledger, facts.MergeConflictReviewed(conflict.review_id))
    origin = make_merged_record(facts.EnrollmentClosed(), 1, 50).origin
    elsewhere = facts.RecordOrigin(
        1, 50, origin.node, origin.incarnation, UnixSeconds(NOW), "ann", "abcd"
    )
    again = plan_merge_of_unreplicated_entries(
        [merge_model.make_unreplicated(elsewhere, facts.EnrollmentClosed())], ledger
    )
    assert [type(fact) for fact in again] == [RecordMergedFromFormerPrimary]

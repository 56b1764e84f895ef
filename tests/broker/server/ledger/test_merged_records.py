"""How failover records and split-brain merges update the ledger's tables.

A "merged" record is one that was copied from the journal of a former primary after a split brain.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.ledger.features.reviews import ReviewRow
from broker.server.ledger.ledger import Ledger
from broker.wire.journal import facts
from broker.wire.journal.facts import AnyFact, RecordOrigin
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    certificate_issued,
    certificate_renewed,
    endpoint,
    make_approval_requested_record,
    make_failover_promoted_record,
    make_invite_created_record,
    make_member_revoked_record,
    make_merge_conflict_record,
    make_merged_record,
    make_origin_timestamp,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import (
    both_backends,
    is_constraint_violation,
    list_revoked,
    open_test_ledger,
    write,
)

pytestmark = both_backends


@pytest.fixture
def ledger(home: Path) -> Iterator[Ledger]:
    """A primary's ledger in term 2. Its tables are checked against the journal afterward."""
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        member_joined("atlas", "f1", "primary"),
        member_joined("boreas", "f2"),
    )
    ledger.set_term(2)
    yield ledger
    assert ledger.find_corrupt_derived_tables() == ()
    ledger.close()


def write_merged_records(ledger: Ledger, *orphans: AnyFact, term: int = 1, first: int = 50) -> None:
    """Write these records as if a split-brain merge had copied them from a former primary."""
    write(
        ledger,
        *(make_merged_record(fact, term, first + number) for number, fact in enumerate(orphans)),
    )


def get_key_holder_roles(ledger: Ledger) -> dict[str, str]:
    """Return the role of each CA key holder, by host name."""
    return {row.host: row.role for row in ledger.list_ca_key_holders()}


def test_member_from_a_split_brain_merge_keeps_its_join_time_and_certificate(
    ledger: Ledger,
) -> None:
    write_merged_records(ledger, member_joined("web1", "a1"), certificate_issued("a1", "01"))
    member = ledger.member_by_host("web1")
    assert member is not None
    assert (member.joined_at, member.current_serial) == (make_origin_timestamp(1, 50), "01")
    found = ledger.certificate("01")
    assert found is not None
    assert found[1].certificate == b"der of 01"
    assert ledger.member_count() == 3


def test_merging_a_journal_record_twice_changes_nothing(ledger: Ledger) -> None:
    write(
        ledger,
        make_invite_created_record("b1"),
        make_approval_requested_record("c1"),
        facts.TOTPStepUsed(7, "e1"),
    )
    again = (
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        make_invite_created_record("b1"),
        make_approval_requested_record("c1"),
    )
    write_merged_records(ledger, *again)
    write_merged_records(ledger, *again)
    write_merged_records(ledger, *again, first=80)
    assert (ledger.member_count(), len(ledger.list_member_certificates("a1", 9))) == (3, 1)
    for fact in again:
        with pytest.raises(ValueError, check=is_constraint_violation):
            write(ledger, fact)
        ledger.rollback()


def test_second_copy_of_the_same_former_primary_entry_is_ignored(ledger: Ledger) -> None:
    write(
        ledger,
        make_merged_record(member_joined("web1", "a1"), 1, 50),
        make_merged_record(member_joined("db", "a2"), 1, 50),
    )
    assert (ledger.member_count(), ledger.member("a2")) == (3, None)


@pytest.mark.parametrize(
    "fact",
    [
        certificate_issued("a9", "09"),
        facts.StandbyReady("a9", "web1"),
        facts.FailoverPromoted("a9", "web1", "silence", ""),
    ],
)
def test_record_about_an_unknown_member_is_accepted_only_in_a_split_brain_merge(
    ledger: Ledger, fact: AnyFact
) -> None:
    write_merged_records(ledger, fact, term=0)
    with pytest.raises(ValueError, check=is_constraint_violation):
        write(ledger, fact)
    ledger.rollback()


def test_contains_original_entry_finds_both_local_and_merged_journal_entries(
    ledger: Ledger,
) -> None:
    fact = make_merged_record(member_joined("web1", "a1"), 1, 50)
    assert not ledger.contains_original_entry(fact.origin)
    [row] = write(ledger, fact)
    assert ledger.contains_original_entry(fact.origin)
    own = RecordOrigin(2, row.sequence, row.node, row.incarnation, row.at, "x", row.hash.hex())
    assert ledger.contains_original_entry(own)
    assert not ledger.contains_original_entry(
        RecordOrigin(2, 1, "atlas", "aa", NOW, "x", row.hash.hex())
    )


def test_certificate_from_a_former_primary_becomes_current_only_if_it_is_the_newest(
    ledger: Ledger,
) -> None:
    write(
        ledger,
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        certificate_renewed("a1", "02", "01", NOW + DAY_S),
    )
    write_merged_records(
        ledger,
        certificate_renewed("a1", "03", "01", NOW + 100),
        certificate_renewed("a1", "04", "01", NOW + 200),
    )
    assert [row.serial for row in ledger.list_member_certificates("a1", 9)] == [
        "02",
        "04",
        "03",
        "01",
    ]
    write_merged_records(ledger, certificate_renewed("a1", "05", "01", NOW + 2 * DAY_S), first=60)
    write_merged_records(ledger, certificate_renewed("a1", "00", "01", NOW + 2 * DAY_S), first=70)
    write_merged_records(ledger, certificate_renewed("a1", "06", "01", NOW + 2 * DAY_S), first=80)
    serials = [row.serial for row in ledger.list_member_certificates("a1", 9)]
    assert serials == ["06", "05", "00", "02", "04", "03", "01"]
    member = ledger.member("a1")
    assert member is not None
    assert member.current_serial == "06"
    assert ledger.get_earliest_renewal_time_after(0) == NOW + 22 * DAY_S
    write(ledger, certificate_renewed("a1", "07", "06", NOW + DAY_S))
    assert [row.serial for row in ledger.list_member_certificates("a1", 9)][:2] == ["07", "06"]


def test_former_primarys_certificate_for_a_revoked_member_is_listed_as_revoked(
    ledger: Ledger,
) -> None:
    write(
        ledger,
        member_joined("web1", "a1"),
        certificate_issued("a1", "01", NOW + DAY_S),
        make_member_revoked_record("a1"),
    )
    write_merged_records(
        ledger, certificate_issued("a1", "02"), certificate_issued("a1", "03", NOW + 40 * DAY_S)
    )
    assert {serial for serial, _ in list_revoked(ledger, NOW, "member")} == {"01", "02", "03"}
    assert {serial for serial, _ in list_revoked(ledger, NOW + 50 * DAY_S, "member")} == {"03"}
    assert ledger.get_last_bundle_change_sequence() == ledger.head.sequence
    write_merged_records(ledger, _make_long_lived_cert_record("a1", "04"), first=90)
    assert ledger.get_last_bundle_change_sequence() == ledger.head.sequence
    assert {serial for serial, _ in list_revoked(ledger, NOW + 100 * DAY_S, "member")} == {"04"}


def _make_long_lived_cert_record(member_id: str, serial: str) -> facts.CertificateIssued:
    """Return a certificate that starts earlier and expires later than the others."""
    raw = certificate_issued(member_id, serial)
    ends = (UnixSeconds(NOW + 300 * DAY_S), raw.renew_at)
    return facts.CertificateIssued(
        member_id, serial, raw.key_hash, raw.not_before, *ends, raw.certificate
    )


def test_earlier_of_two_revocations_sets_revocation_time(ledger: Ledger) -> None:
    """Keeping the earlier time makes both sides of a split brain agree on the revocation time."""
    write(ledger, member_joined("web1", "a1"), certificate_issued("a1", "01"))
    write(ledger, make_member_revoked_record("a1"), now=NOW + 900)
    write_merged_records(ledger, facts.MemberRevoked("a1", "web1", "older"))
    assert list_revoked(ledger, NOW, "member") == [("01", make_origin_timestamp(1, 50))]
    assert ledger.get_last_bundle_change_sequence() == ledger.head.sequence
    write_merged_records(ledger, facts.MemberRevoked("a1", "web1", "younger"), term=1, first=60)
    assert list_revoked(ledger, NOW, "member") == [("01", make_origin_timestamp(1, 50))]
    assert ledger.member_count() == 2


def test_invite_used_twice_belongs_to_the_earliest_join_and_keeps_its_creation_term(
    ledger: Ledger,
) -> None:
    """A promoted primary decides whether to honor an invite by the term that created it."""
    write(ledger, make_invite_created_record("b2"))
    write_merged_records(
        ledger, make_invite_created_record("b1"), facts.InviteUsed("b2", "a1", "dd")
    )
    rows = {row.invite_id: (row.term, row.member_id) for row in ledger.invites(9)}
    assert rows == {"b1": (1, ""), "b2": (2, "a1")}
    write(ledger, facts.InviteUsed("b2", "a2", "ee"), facts.InviteUsed("b1", "a2", "ee"))
    write_merged_records(ledger, facts.InviteUsed("b1", "a3", "ff"), first=90)
    rows = {row.invite_id: (row.term, row.member_id) for row in ledger.invites(9)}
    assert rows == {"b1": (1, "a3"), "b2": (2, "a1")}


def test_totp_code_used_on_both_sides_of_a_split_brain_belongs_to_the_earlier_join(
    ledger: Ledger,
) -> None:
    """The later join with a reused TOTP code is marked, so it is not admitted if still pending."""
    write(ledger, facts.TOTPStepUsed(7, "e2"))
    assert not ledger.joined_with_already_spent_totp_code("e2")
    write_merged_records(ledger, facts.TOTPStepUsed(7, "e1"), facts.TOTPStepUsed(7, "e3"))
    assert [ledger.joined_with_already_spent_totp_code(key) for key in ("e1", "e2", "e3")] == [
        False,
        True,
        True,
    ]
    with pytest.raises(ValueError, check=is_constraint_violation):
        write(ledger, facts.TOTPStepUsed(7, "e4"))
    ledger.rollback()


def test_earliest_approval_decision_and_join_win_after_a_split_brain(ledger: Ledger) -> None:

    def approval_outcome() -> tuple[str, str]:
        row = ledger.approval("c1")
        assert row is not None
        return row.state, row.member_id or row.operator

    write(ledger, make_approval_requested_record("c1"), facts.ApprovalDenied("c1", "ann", "who?"))
    write_merged_records(
        ledger, facts.ApprovalGranted("c1", "bob"), facts.ApprovalDenied("c1", "cid", "")
    )
    assert approval_outcome() == ("approved", "bob")
    write(ledger, member_joined("web1", "a2", approval_id="c1"))
    write_merged_records(ledger, facts.ApprovalExpired("c1"), term=0)
    assert approval_outcome() == ("issued", "a2")
    write_merged_records(ledger, member_joined("web1", "a1", approval_id="c1"), first=90)
    write_merged_records(ledger, member_joined("web1", "a3", approval_id="c1"), first=91)
    assert approval_outcome() == ("issued", "a1")


def test_approval_decisions_are_ordered_by_time_not_term(ledger: Ledger) -> None:

    def merged_an_hour_later(fact: AnyFact, sequence: int) -> facts.RecordMergedFromFormerPrimary:
        row = make_merged_record(fact, 1, sequence)
        return replace(row, origin=replace(row.origin, at=UnixSeconds(NOW + 3_600)))

    write(ledger, make_approval_requested_record("c1"), facts.ApprovalDenied("c1", "ann", "who?"))
    write(ledger, merged_an_hour_later(facts.ApprovalGranted("c1", "bob"), 60))
    row = ledger.approval("c1")
    assert row is not None
    assert (row.state, row.operator) == ("denied", "ann")
    write(ledger, member_joined("web1", "a2", approval_id="c1"))
    write(ledger, merged_an_hour_later(member_joined("web1", "a1", approval_id="c1"), 61))
    row = ledger.approval("c1")
    assert row is not None
    assert row.member_id == "a2"


def test_older_address_change_from_a_former_primary_does_not_override_the_current_one(
    ledger: Ledger,
) -> None:
    write(ledger, member_joined("web1", "a1"))
    write_merged_records(ledger, facts.MemberEndpointOrKeyChanged("a1", endpoint("web1", 1111)))
    assert _get_member_mesh_port(ledger) == 1111
    write(ledger, facts.MemberEndpointOrKeyChanged("a1", endpoint("web1", 2222)))
    write_merged_records(
        ledger, facts.MemberEndpointOrKeyChanged("a1", endpoint("web1", 3333)), first=90
    )
    assert _get_member_mesh_port(ledger) == 2222


def _get_member_mesh_port(ledger: Ledger) -> int:
    member = ledger.member("a1")
    assert member is not None
    return member.endpoint.mesh_port


def test_deployment_and_renewal_reports_from_a_former_primary_do_not_change_a_member(
    ledger: Ledger,
) -> None:
    """A merge ignores old status reports, because the member repeats them to the new primary."""
    write(ledger, member_joined("web1", "a1"))
    write_merged_records(ledger, facts.CertificateDeploymentReported("a1", "01", "failed", "probe"))
    write_merged_records(ledger, facts.RenewalFailed("a1", "timeout"), first=60)
    member = ledger.member("a1")
    assert member is not None
    assert (member.served, member.last_error) == ("unknown", "")


def test_enrollment_is_open_or_closed_by_logical_timestamp_not_by_arrival_order(
    ledger: Ledger,
) -> None:

    def enrollment_is_open() -> bool:
        row = ledger.mesh()
        assert row is not None
        return row.enrollment_open

    write_merged_records(ledger, facts.EnrollmentOpened())
    assert enrollment_is_open()
    write(ledger, facts.EnrollmentClosed())
    write_merged_records(ledger, facts.EnrollmentOpened(), first=90)
    assert not enrollment_is_open()


def test_older_of_two_joins_owns_the_host_name_regardless_of_arrival_order(ledger: Ledger) -> None:
    write(ledger, member_joined("web1", "a2"))
    write_merged_records(ledger, member_joined("web1", "a1"))
    owner = ledger.member_by_host("web1")
    assert owner is not None
    assert owner.member_id == "a1"
    [line] = [member for member, _ in ledger.list_members_page("", 9) if member.host == "web1"]
    assert line.member_id == "a1"


def test_nominated_standby_counts_as_a_ca_key_holder_only_when_ready(ledger: Ledger) -> None:
    before = ledger.get_last_bundle_change_sequence()
    write(ledger, facts.StandbyNominated("f2", "boreas"))
    assert [row.host for row in ledger.list_nominated_standbys()] == ["boreas"]
    assert (get_key_holder_roles(ledger), ledger.get_last_bundle_change_sequence()) == (
        {"atlas": "primary"},
        before,
    )
    write(ledger, facts.StandbyReady("f2", "boreas"))
    assert ledger.list_nominated_standbys() == []
    assert get_key_holder_roles(ledger) == {"atlas": "primary", "boreas": "standby"}
    assert ledger.get_last_bundle_change_sequence() == ledger.head.sequence
    write(ledger, facts.StandbyRemoved("f2", "boreas", "retired"))
    assert get_key_holder_roles(ledger) == {"atlas": "primary"}
    assert ledger.get_last_bundle_change_sequence() == ledger.head.sequence


def test_promotion_demotes_former_primary_and_changes_bundle(ledger: Ledger) -> None:
    write(ledger, facts.StandbyReady("f2", "boreas"), make_failover_promoted_record("f2", "boreas"))
    assert get_key_holder_roles(ledger) == {"atlas": "standby", "boreas": "primary"}
    write(ledger, make_failover_promoted_record("f2", "boreas"))
    assert ledger.get_last_bundle_change_sequence() == ledger.head.sequence


def test_older_promotion_from_a_split_brain_merge_does_not_replace_the_primary(
    ledger: Ledger,
) -> None:
    ledger.set_term(3)
    write(ledger, facts.StandbyReady("f2", "boreas"), make_failover_promoted_record("f1", "atlas"))
    write_merged_records(ledger, make_failover_promoted_record("f2", "boreas"), term=2)
    assert get_key_holder_roles(ledger) == {"atlas": "primary", "boreas": "standby"}
    write_merged_records(ledger, facts.StandbyRemoved("f1", "atlas", "retired"), term=2, first=60)
    assert get_key_holder_roles(ledger)["atlas"] == "primary"


def test_member_that_joined_as_primary_is_a_standby_after_a_split_brain_merge(
    ledger: Ledger,
) -> None:
    write_merged_records(ledger, member_joined("mail", "a1", "primary"))
    assert get_key_holder_roles(ledger) == {"atlas": "primary", "mail": "standby"}


def test_conflict_stays_listed_until_reviewed_and_does_not_reappear(ledger: Ledger) -> None:
    write(ledger, make_merge_conflict_record("d1"), make_merge_conflict_record("d2", "db"))
    first = ledger.reviews(1)[0]
    texts = ("hostname", "web1", "member a1", "member a2")
    assert first == ReviewRow("d1", *texts, UnixSeconds(NOW), first.sequence)
    write(ledger, facts.MergeConflictReviewed("d1"), make_merge_conflict_record("d1"))
    write_merged_records(ledger, make_merge_conflict_record("d1"), make_merge_conflict_record("d3"))
    assert [row.review_id for row in ledger.reviews(9)] == ["d2", "d3"]
    assert ledger.count_open_reviews() == 2
    assert [ledger.has_review(name) for name in ("d1", "d2", "d9")] == [True, True, False]
    write_merged_records(ledger, facts.MergeConflictReviewed("d2"), first=90)
    assert [row.review_id for row in ledger.reviews(9)] == ["d3"]

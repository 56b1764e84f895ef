"""Roster queries: current certificates, renewal times and permanent revocation."""

import hashlib
from pathlib import Path

import pytest

from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries import roster as roster_reads
from broker.server.ledger.queries.inventory import REVOCATION_QUERIES
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    certificate_issued,
    certificate_renewed,
    endpoint,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import (
    both_backends,
    list_revoked,
    open_test_ledger,
    sqlite_connection,
    write,
)

pytestmark = both_backends


def _explain_query_plan(ledger: Ledger, statement: str) -> str:
    distinct = (
        4
        if "?4" in statement
        else 2
        if "?2" in statement
        else 1
        if "?1" in statement
        else statement.count("?")
    )
    numbers = (0,) * distinct
    rows = sqlite_connection(ledger).execute(f"EXPLAIN QUERY PLAN {statement}", numbers).fetchall()
    return "\n".join(row[3] for row in rows)


def test_member_row_has_all_fields_of_the_member_joined_record(home: Path) -> None:
    ledger = open_test_ledger(home)
    fact = member_joined("web1", "a1", "standby")
    write(ledger, mesh_created(), fact)
    row = ledger.member("a1")
    assert row is not None
    assert (row.host, row.role, row.sans, row.endpoint) == (
        "web1",
        "standby",
        fact.sans,
        fact.endpoint,
    )
    assert (row.state, row.joined_at, row.method, row.revoked_at) == ("active", NOW, "invite", None)
    assert (row.current_serial, row.served, row.last_error) == ("", "unknown", "")
    assert ledger.member("zz") is None
    assert ledger.member_by_host("web2") is None
    ledger.close()


def test_renewal_supersedes_previous_certificate(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        certificate_renewed("a1", "02", "01", NOW + 60),
    )
    first, second = ledger.certificate("01"), ledger.certificate("02")
    assert first is not None
    assert second is not None
    assert (first[1].state, second[1].state) == ("superseded", "active")
    assert first[0] == second[0]
    assert second[0].current_serial == "02"
    assert second[1].certificate == b"der of 02"
    assert second[1].fingerprint == hashlib.sha256(b"der of 02").hexdigest()
    assert (second[1].host, second[1].not_before) == ("web1", NOW + 60)
    assert ledger.certificate("03") is None
    ledger.close()


def test_certificates_are_listed_newest_first_and_found_by_key(home: Path) -> None:
    ledger = open_test_ledger(home)
    serials = [f"{number:02x}" for number in range(1, 80)]
    write(
        ledger,
        member_joined("web1", "a1"),
        member_joined("db", "a2"),
        certificate_issued("a2", "f0"),
    )
    write(ledger, *(certificate_issued("a1", serial) for serial in serials))
    listed = [row.serial for row in ledger.list_member_certificates("a1", 100)]
    assert listed == serials[::-1]
    assert [row.serial for row in ledger.list_member_certificates("a1", 2)] == ["4f", "4e"]
    assert ledger.list_member_certificates("a3", 5) == []
    keys = [certificate_issued("a1", serial).key_hash for serial in listed]
    assert [row.key_hash for row in ledger.list_member_key_hashes("a1", 100)] == keys
    assert [row.key_hash for row in ledger.list_member_key_hashes("a1", 2)] == keys[:2]
    assert ledger.list_member_key_hashes("a3", 5) == []
    found = ledger.find_certificate_by_key_hash("a1", certificate_issued("a1", "4e").key_hash)
    assert found is not None
    assert found.serial == "4e"
    assert (
        ledger.find_certificate_by_key_hash("a2", certificate_issued("a1", "4e").key_hash) is None
    )
    ledger.close()


def test_revocation_applies_to_member_and_all_its_certificates(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        certificate_renewed("a1", "02", "01"),
    )
    write(ledger, make_member_revoked_record("a1"), now=NOW + 5)
    member = ledger.member("a1")
    assert member is not None
    assert (member.state, member.revoked_at) == ("revoked", NOW + 5)
    assert {row.state for row in ledger.list_member_certificates("a1", 9)} == {"revoked"}
    assert (ledger.member_by_host("web1"), ledger.member_count()) == (None, 0)
    assert ledger.find_latest_member_by_host("web1") == member
    assert ledger.revoked_members() == ["a1"]
    assert (
        ledger.members_due_for_renewal(NOW + 99 * DAY_S, 9),
        ledger.get_earliest_renewal_time_after(0),
    ) == (
        [],
        None,
    )
    ledger.close()


def test_later_journal_records_do_not_undo_a_revocation(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        member_joined("web1", "a1", "standby"),
        certificate_issued("a1", "01"),
        make_member_revoked_record("a1"),
    )
    write(
        ledger,
        certificate_renewed("a1", "02", "01", NOW + 9),
        facts.CertificateDeploymentReported("a1", "02", "served", ""),
        facts.MemberEndpointOrKeyChanged("a1", endpoint("web1", 9000)),
        make_member_revoked_record("a1"),
        now=NOW + 9,
    )
    member = ledger.member("a1")
    assert member is not None
    assert (member.state, member.revoked_at) == ("revoked", NOW)
    assert {row.state for row in ledger.list_member_certificates("a1", 9)} == {"revoked"}
    assert sorted(list_revoked(ledger, NOW, "member")) == [("01", NOW), ("02", NOW)]
    assert (
        ledger.list_ca_key_holders(),
        ledger.get_earliest_renewal_time_after(0),
        ledger.member_count(),
    ) == (
        [],
        None,
        0,
    )
    ledger.close()


def test_revocation_written_before_join_still_applies(home: Path) -> None:
    """A revocation can precede the join, because merged journal records arrive in any order."""
    ledger = open_test_ledger(home)
    write(
        ledger,
        make_member_revoked_record("a1"),
        member_joined("web1", "a1", "standby"),
        certificate_issued("a1", "01"),
    )
    member = ledger.member("a1")
    assert member is not None
    assert (member.state, member.revoked_at) == ("revoked", NOW)
    assert (ledger.member_count(), ledger.list_ca_key_holders()) == (0, [])
    assert list_revoked(ledger, NOW, "member") == [("01", NOW)]
    ledger.close()


def test_rejoined_host_is_a_new_member_and_replaces_old_one_in_listing(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        make_member_revoked_record("a1"),
    )
    write(ledger, member_joined("web1", "a2"), certificate_issued("a2", "02"))
    owner, latest = ledger.member_by_host("web1"), ledger.find_latest_member_by_host("web1")
    assert owner is not None
    assert owner == latest
    assert owner.member_id == "a2"
    [(line, certificate)] = ledger.list_members_page("", 10)
    assert line.member_id == "a2"
    assert certificate is not None
    assert certificate.serial == "02"
    ledger.close()


def test_older_of_two_active_members_with_the_same_hostname_owns_that_name(home: Path) -> None:
    """Both sides of a partition may have enrolled the same name."""
    ledger = open_test_ledger(home)
    write(ledger, member_joined("web1", "a1"), member_joined("web1", "a2"))
    owner, latest = ledger.member_by_host("web1"), ledger.find_latest_member_by_host("web1")
    assert owner is not None
    assert latest is not None
    assert (owner.member_id, latest.member_id) == ("a1", "a2")
    assert [line.member_id for line, _ in ledger.list_members_page("", 10)] == ["a1"]
    write(ledger, make_member_revoked_record("a1"))
    assert [line.member_id for line, _ in ledger.list_members_page("", 10)] == ["a2"]
    write(ledger, make_member_revoked_record("a2"))
    assert [line.member_id for line, _ in ledger.list_members_page("", 10)] == ["a2"]
    ledger.close()


def test_members_page_is_ordered_by_host_and_includes_revoked(home: Path) -> None:
    ledger = open_test_ledger(home)
    for number, host in enumerate(("mail", "db", "web1", "atlas")):
        write(ledger, member_joined(host, f"{number:02x}"))
    write(ledger, certificate_issued("01", "aa"), make_member_revoked_record("02"))
    first = ledger.list_members_page("", 2)
    assert [member.host for member, _ in first] == ["atlas", "db"]
    assert [certificate.serial if certificate else None for _, certificate in first] == [None, "aa"]
    rest = ledger.list_members_page("db", 9)
    assert [(member.host, member.state) for member, _ in rest] == [
        ("mail", "active"),
        ("web1", "revoked"),
    ]
    ledger.close()


def test_members_due_returns_only_due_members_most_overdue_first(home: Path) -> None:
    ledger = open_test_ledger(home)
    for number, host in enumerate(("db", "mail", "web1", "web2")):
        write(
            ledger,
            member_joined(host, f"a{number}"),
            certificate_issued(f"a{number}", f"0{number}", NOW - number),
        )
    due = NOW + 20 * DAY_S
    assert ledger.get_earliest_renewal_time_after(0) == due - 3
    assert [member.host for member, _ in ledger.members_due_for_renewal(due, 9)] == [
        "web2",
        "web1",
        "mail",
        "db",
    ]
    assert [member.host for member, _ in ledger.members_due_for_renewal(due - 2, 9)] == [
        "web2",
        "web1",
    ]
    assert [member.host for member, _ in ledger.members_due_for_renewal(due, 1)] == ["web2"]
    write(ledger, certificate_renewed("a3", "13", "03", NOW + DAY_S))
    assert [member.host for member, _ in ledger.members_due_for_renewal(due, 9)] == [
        "web1",
        "mail",
        "db",
    ]
    assert ledger.get_earliest_renewal_time_after(0) == due - 2
    write(ledger, make_member_revoked_record("a2"))
    assert [certificate.serial for _, certificate in ledger.members_due_for_renewal(due, 9)] == [
        "01",
        "00",
    ]
    ledger.close()


@pytest.mark.parametrize(
    "statement",
    [
        *roster_reads.PARTIAL_INDEX_QUERIES,
        *(REVOCATION_QUERIES[kind].format(columns="not_after") for kind in ("member", "outgrown")),
    ],
)
def test_queries_for_members_due_for_renewal_use_a_partial_index(
    home: Path, statement: str
) -> None:
    """A scan or sort would make each tick's cost grow with the mesh."""
    ledger = open_test_ledger(home)
    plan = _explain_query_plan(ledger, statement)
    indexes = sqlite_connection(ledger).execute("PRAGMA index_list (members)").fetchall()
    partial = {name for _, name, _, _, is_partial in indexes if is_partial}
    assert any(f" INDEX {name} " in f"{plan} ".replace("\n", " \n") for name in partial)
    assert "SCAN m\n" not in f"{plan}\n"
    if "renew_at" in statement:
        assert "TEMP B-TREE" not in plan
    ledger.close()


def test_paging_and_lookup_queries_need_no_sort(home: Path) -> None:
    ledger = open_test_ledger(home)
    page = _explain_query_plan(ledger, roster_reads._PAGE)
    assert "SEARCH m USING INDEX members_by_host (host>?)" in page
    assert "TEMP B-TREE" not in page
    for statement in (
        roster_reads._BY_SERIAL,
        roster_reads._MEMBER_CERTIFICATES,
        roster_reads._LATEST_OF_HOST,
    ):
        assert "SEARCH" in _explain_query_plan(ledger, statement)
        assert "TEMP B-TREE" not in _explain_query_plan(ledger, statement)
    ledger.close()


def test_revoked_serials_are_listed_through_their_last_valid_second(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        certificate_renewed("a1", "02", "01", NOW + DAY_S),
    )
    write(ledger, member_joined("db", "a2"), certificate_issued("a2", "03"))
    assert list_revoked(ledger, NOW, "member") == []
    write(ledger, make_member_revoked_record("a1"))
    end = NOW + 30 * DAY_S
    assert list_revoked(ledger, end, "member") == [("01", NOW), ("02", NOW)]
    assert list_revoked(ledger, end + 1, "member") == [("02", NOW)]
    assert list_revoked(ledger, end + DAY_S + 1, "member") == []
    ledger.close()


def test_last_renewal_error_is_cleared_only_when_the_certificate_is_served(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        member_joined("web1", "a1"),
        certificate_issued("a1", "01"),
        facts.RenewalFailed("a1", "timeout"),
    )
    write(ledger, facts.CertificateDeploymentReported("a1", "01", "stale", "port shows 00"))
    row = ledger.member("a1")
    assert row is not None
    assert (row.served, row.served_serial, row.served_detail, row.last_error) == (
        "stale",
        "01",
        "port shows 00",
        "timeout",
    )
    write(ledger, facts.CertificateDeploymentReported("a1", "01", "served", ""))
    row = ledger.member("a1")
    assert row is not None
    assert (row.served, row.last_error) == ("served", "")
    ledger.close()


def test_trust_bundle_sequence_number_increases_only_when_its_content_changes(home: Path) -> None:
    ledger = open_test_ledger(home)

    def advances_bundle(*rows: facts.AnyFact) -> bool:
        before = ledger.get_last_bundle_change_sequence()
        write(ledger, *rows)
        assert ledger.get_last_bundle_change_sequence() in {before, ledger.head.sequence}
        return ledger.get_last_bundle_change_sequence() > before

    assert advances_bundle(mesh_created())
    assert advances_bundle(member_joined("atlas", "a0", "primary"))
    assert advances_bundle(member_joined("borea", "a1", "standby"))
    assert not advances_bundle(member_joined("web1", "a2"))
    assert not advances_bundle(certificate_issued("a2", "02"))
    assert not advances_bundle(certificate_renewed("a2", "03", "02"))
    assert not advances_bundle(facts.MemberEndpointOrKeyChanged("a2", endpoint("web1", 9000)))
    assert advances_bundle(facts.MemberEndpointOrKeyChanged("a1", endpoint("borea", 9000)))
    assert not advances_bundle(facts.EnrollmentOpened())
    assert advances_bundle(make_member_revoked_record("a2"))
    assert not advances_bundle(make_member_revoked_record("a2"))
    assert advances_bundle(certificate_renewed("a2", "04", "03"))
    assert advances_bundle(make_member_revoked_record("a1"))
    assert not advances_bundle(facts.MemberEndpointOrKeyChanged("a1", endpoint("borea", 9001)))
    assert [row.host for row in ledger.list_ca_key_holders()] == ["atlas"]
    ledger.close()

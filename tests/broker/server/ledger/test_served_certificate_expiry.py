"""Track the expiry of the certificate that each member reports it is serving."""

from pathlib import Path

import pytest

from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections.projection import dump_derived_tables
from broker.server.ledger.queries import roster as roster_queries
from broker.wire.ids import ServedState
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    certificate_issued,
    certificate_renewed,
    make_member_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import (
    both_backends,
    open_test_ledger,
    sqlite_connection,
    write,
)

pytestmark = both_backends

FIRST_EXPIRY = NOW + 30 * DAY_S


@pytest.fixture
def ledger(home: Path) -> Ledger:
    """A ledger with the member web1, whose first certificate expires in 30 days."""
    found = open_test_ledger(home)
    write(found, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))
    return found


def make_certificate_served_record(
    state: ServedState, serial: str, detail: str = "", member_id: str = "a1"
) -> facts.AnyFact:
    """Return a member's report on the deployment state of a certificate."""
    return facts.CertificateDeploymentReported(member_id, serial, state, detail)


def get_served_certificate_expiry(ledger: Ledger, member_id: str = "a1") -> int | None:
    """Return the expiry time of the certificate that the member is serving."""
    row = ledger.member(member_id)
    assert row is not None
    return row.serving_until


def test_first_certificate_counts_as_served_before_any_report(ledger: Ledger) -> None:
    assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY
    write(ledger, member_joined("web2", "a2"))
    assert get_served_certificate_expiry(ledger, "a2") is None
    ledger.close()


def test_served_certificate_expiry_advances_only_once_member_reports_serving_the_renewal(
    ledger: Ledger,
) -> None:
    """A service may keep using the old certificate after the CA has signed a new one."""
    write(ledger, certificate_renewed("a1", "02", "01", NOW + DAY_S))
    assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY
    write(ledger, make_certificate_served_record("served", "02"))
    assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY + DAY_S
    ledger.close()


@pytest.mark.parametrize("state", ["stale", "failed"])
def test_stale_or_failed_deployment_keeps_previous_served_expiry(
    ledger: Ledger, state: ServedState
) -> None:
    for number in (2, 3, 4):
        serial = f"0{number}"
        write(
            ledger,
            certificate_renewed("a1", serial, "", NOW + number * DAY_S),
            make_certificate_served_record(state, serial),
        )
        assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY
    write(ledger, make_certificate_served_record("installed", "04"))
    assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY + 4 * DAY_S
    ledger.close()


def test_rollback_report_restores_expiry_of_older_certificate(ledger: Ledger) -> None:
    write(
        ledger,
        certificate_renewed("a1", "02", "01", NOW + DAY_S),
        make_certificate_served_record("served", "02"),
    )
    write(ledger, make_certificate_served_record("failed", "01", "rolled back"))
    assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY
    ledger.close()


def test_report_with_unknown_or_foreign_serial_does_not_change_expiry(ledger: Ledger) -> None:
    for state in ("served", "stale"):
        write(ledger, make_certificate_served_record(state, "ff"))
        assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY
    write(ledger, member_joined("web2", "a2"), certificate_issued("a2", "0a", NOW + 9 * DAY_S))
    write(ledger, make_certificate_served_record("served", "0a"))
    assert get_served_certificate_expiry(ledger) == FIRST_EXPIRY
    ledger.close()


def test_report_time_and_detail_are_stored(ledger: Ledger) -> None:
    write(ledger, make_certificate_served_record("failed", "01", "exit 1"), now=NOW + 77)
    row = ledger.member("a1")
    assert row is not None
    assert (row.served_at, row.served_detail) == (NOW + 77, "exit 1")
    ledger.close()


def test_expiring_members_are_listed_by_expiry_unless_revoked_or_without_a_certificate(
    ledger: Ledger,
) -> None:
    for number, host in enumerate(("db", "mail", "dns"), start=2):
        write(
            ledger,
            member_joined(host, f"a{number}"),
            certificate_issued(f"a{number}", f"1{number}", NOW - number),
        )
    write(ledger, member_joined("bare", "a9"))
    found = [row.host for row, _ in ledger.list_members_expiring_before(FIRST_EXPIRY + 1, 9)]
    assert found == ["dns", "mail", "db", "web1"]
    assert [row.host for row, _ in ledger.list_members_expiring_before(FIRST_EXPIRY, 9)] == [
        "dns",
        "mail",
        "db",
    ]
    assert (
        ledger.count_members_expiring_before(FIRST_EXPIRY),
        ledger.count_members_expiring_before(FIRST_EXPIRY + 1),
    ) == (3, 4)
    first = ledger.find_member_with_earliest_expiry()
    assert first is not None
    assert (first[0].host, first[1] and first[1].serial) == ("dns", "14")
    write(ledger, make_member_revoked_record("a4"))
    assert [row.host for row, _ in ledger.list_members_expiring_before(FIRST_EXPIRY + 1, 9)] == [
        "mail",
        "db",
        "web1",
    ]
    assert [
        row.host
        for row, _ in ledger.list_members_expiring_before(
            FIRST_EXPIRY + 1, 9, (FIRST_EXPIRY - 2, "a2")
        )
    ] == ["web1"]
    ledger.close()


def test_first_expiring_member_is_none_without_certificates(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), member_joined("web1", "a1"))
    assert ledger.find_member_with_earliest_expiry() is None
    assert ledger.count_members_expiring_before(roster_queries.NEVER) == 0
    ledger.close()


def test_renewal_problems_include_failed_stale_and_unreported_deployments(ledger: Ledger) -> None:
    for number in range(2, 8):
        write(
            ledger,
            member_joined(f"h{number}", f"a{number}"),
            certificate_issued(f"a{number}", f"1{number}"),
        )
        write(
            ledger, make_certificate_served_record("served", f"1{number}", member_id=f"a{number}")
        )
    assert ledger.list_members_with_renewal_problems(9) == []
    write(ledger, certificate_renewed("a6", "26", "16", NOW + DAY_S))
    write(ledger, facts.RenewalFailed("a3", "no route"))
    write(ledger, make_certificate_served_record("stale", "15", "443", member_id="a5"))
    assert [row.host for row, _ in ledger.list_members_with_renewal_problems(9)] == [
        "h3",
        "h5",
        "h6",
    ]
    assert [row.host for row, _ in ledger.list_members_with_renewal_problems(1)] == ["h3"]
    write(
        ledger,
        make_certificate_served_record("served", "26", member_id="a6"),
        make_certificate_served_record("served", "15", member_id="a5"),
    )
    write(ledger, make_member_revoked_record("a3", "h3"))
    assert ledger.list_members_with_renewal_problems(9) == []
    ledger.close()


def test_served_certificate_expiry_survives_rebuilding_the_derived_tables(
    ledger: Ledger, home: Path
) -> None:
    write(
        ledger,
        certificate_renewed("a1", "02", "01", NOW + DAY_S),
        make_certificate_served_record("stale", "02", "443"),
    )
    before = dump_derived_tables(ledger._connection)
    sqlite_connection(ledger).execute("PRAGMA user_version = 3")
    ledger.close()
    reopened = open_test_ledger(home)
    assert dump_derived_tables(reopened._connection) == before
    assert get_served_certificate_expiry(reopened) == FIRST_EXPIRY
    reopened.close()


@pytest.mark.parametrize("statement", roster_queries.SERVED_INDEX_QUERIES)
def test_served_expiry_queries_use_indexes_instead_of_scans(ledger: Ledger, statement: str) -> None:
    numbers = (0,) * max(n for n in range(1, 5) if f"?{n}" in statement)
    rows = sqlite_connection(ledger).execute(f"EXPLAIN QUERY PLAN {statement}", numbers).fetchall()
    plan = "\n".join(row[3] for row in rows)
    assert "INDEX members_serving" in plan or "INDEX members_troubled" in plan
    assert "TEMP B-TREE" not in plan
    assert "SCAN journal" not in plan
    if "members_serving" in statement:
        assert "SEARCH m USING" in plan
    if "count(" in statement:
        assert "COVERING INDEX" in plan
    ledger.close()


def test_count_members_expiring_stops_at_count_limit(
    ledger: Ledger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(roster_queries, "COUNT_LIMIT", 2)
    for number in range(2, 6):
        write(
            ledger,
            member_joined(f"h{number}", f"a{number}"),
            certificate_issued(f"a{number}", f"1{number}"),
        )
    assert ledger.count_members_expiring_before(roster_queries.NEVER) == 2
    ledger.close()

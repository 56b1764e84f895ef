"""Ledger queries for guests (holders without a node): names, certificates, cascading revocation."""

from pathlib import Path

import pytest

from broker.server.ledger.queries.inventory import EXPIRED_RETENTION_S
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    certificate_issued,
    make_guest_certified_record,
    make_guest_changed_record,
    make_guest_created_record,
    make_guest_revoked_record,
    make_member_revoked_record,
    make_merged_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import both_backends, list_revoked, open_test_ledger, write
from tests.support.ledger.old_schema_versions import assert_ledger_intact

FAX, TV = "fax.home.arpa", "tv.home.arpa"


@both_backends
def test_guest_is_found_by_label_and_name_until_revoked(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        make_guest_created_record("91", "hub", FAX, TV),
        make_guest_created_record("92", "cam"),
    )
    assert [row.label for row in ledger.guests(("", ""), 9)] == ["cam", "hub"]
    assert [row.label for row in ledger.guests(("cam", "92"), 9)] == ["hub"]
    found = ledger.find_active_guest_by_label("hub")
    assert found is not None
    assert (found.guest_id, found.names, found.is_active) == ("91", (FAX, TV), True)
    assert [row.label for row in ledger.list_guests_granted_name(TV)] == ["hub"]
    write(ledger, make_guest_revoked_record("91"))
    assert ledger.find_active_guest_by_label("hub") is None
    assert ledger.list_guests_granted_name(TV) == []
    assert ledger.count_guests() == 1
    revoked_guest = ledger.find_latest_guest_by_label("hub")
    assert revoked_guest is not None
    assert (revoked_guest.revoked_at, revoked_guest.reason) == (NOW, "sold")
    assert_ledger_intact(ledger)


@both_backends
def test_guest_certificate_is_superseded_only_by_newer_one_with_all_its_names(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        make_guest_created_record("91", "hub", FAX, TV),
        make_guest_certified_record("91", "01", FAX),
    )
    write(ledger, make_guest_certified_record("91", "02", TV, not_before=NOW + 1))
    assert [held.state for held in ledger.guest_certificates("91", 9)] == ["active", "active"]
    write(ledger, make_guest_certified_record("91", "03", FAX, not_before=NOW + 2))
    states = {held.serial: held.state for held in ledger.guest_certificates("91", 9)}
    assert states == {"01": "superseded", "02": "active", "03": "active"}
    assert [line.not_before for line in ledger.list_guest_certs_by_expiry(NOW, 9)] == [
        NOW + 1,
        NOW + 2,
    ]
    # An adopted certificate is ordered by its validity, not by its position in the journal.
    write(
        ledger,
        make_merged_record(make_guest_certified_record("91", "04", TV, not_before=NOW - 9), 1, 40),
    )
    held = ledger.get_guest_certificate("04")
    assert held is not None
    assert held.state == "superseded"
    assert_ledger_intact(ledger)


def test_long_expired_guest_certificate_is_no_longer_reported(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        make_guest_created_record("91", "hub"),
        make_guest_certified_record("91", "01"),
    )
    end = NOW + 365 * DAY_S
    assert ledger.get_latest_guest_cert_expiry() == end
    assert [
        line.holder for line in ledger.list_guest_certs_by_expiry(end + EXPIRED_RETENTION_S, 9)
    ] == ["hub"]
    assert ledger.list_guest_certs_by_expiry(end + EXPIRED_RETENTION_S + 1, 9) == []


@both_backends
def test_guest_revocation_also_covers_certificates_from_a_later_split_brain_merge(
    home: Path,
) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        make_guest_created_record("91", "hub", FAX, TV),
        make_guest_certified_record("91", "01", FAX),
    )
    write(ledger, make_guest_certified_record("91", "02", TV))
    before = ledger.get_last_bundle_change_sequence()
    write(ledger, make_guest_revoked_record("91", "02"))
    assert list_revoked(ledger, NOW, "guest") == [("02", NOW)]
    assert ledger.get_last_bundle_change_sequence() > before
    write(ledger, make_guest_revoked_record("91"), make_guest_revoked_record("92"))
    write(
        ledger,
        make_merged_record(make_guest_created_record("92", "cam"), 1, 40),
        make_merged_record(make_guest_certified_record("92", "03"), 1, 41),
    )
    assert {serial for serial, _ in list_revoked(ledger, NOW, "guest")} == {"01", "02", "03"}
    assert list_revoked(ledger, NOW + 366 * DAY_S, "guest") == []
    assert ledger.list_guests_granted_name(FAX) == []
    assert_ledger_intact(ledger)


def test_removing_name_revokes_guest_certificates_that_contain_it(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        make_guest_created_record("91", "hub", FAX, TV),
        make_guest_certified_record("91", "01", FAX),
    )
    write(
        ledger,
        make_guest_certified_record("91", "02", FAX, TV),
        make_guest_changed_record("91", FAX),
    )
    assert [serial for serial, _ in list_revoked(ledger, NOW, "guest")] == ["02"]
    assert [len(ledger.list_guests_granted_name(name)) for name in (FAX, TV)] == [1, 0]
    # The change with the latest logical timestamp wins, not the last row.
    write(ledger, make_merged_record(make_guest_changed_record("91", TV), 0, 3))
    assert [len(ledger.list_guests_granted_name(name)) for name in (FAX, TV)] == [1, 0]
    assert_ledger_intact(ledger)


def test_revoking_member_revokes_the_guests_it_owns(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        member_joined("nas", "a1"),
        certificate_issued("a1", "11"),
        member_joined("pi", "a2"),
    )
    write(
        ledger,
        make_guest_created_record("91", "grafana", host_id="a1"),
        make_guest_created_record("92", "wiki", host_id="a2"),
    )
    write(ledger, make_guest_certified_record("91", "01"))
    assert [row.label for row in ledger.list_services_of_member("a1")] == ["grafana"]
    write(
        ledger,
        make_member_revoked_record("a1", "nas"),
        make_merged_record(make_guest_created_record("93", "late", host_id="a1"), 1, 40),
    )
    assert [row.label for row in ledger.guests(("", ""), 9)] == ["wiki"]
    assert [serial for serial, _ in list_revoked(ledger, NOW, "guest")] == ["01"]
    assert_ledger_intact(ledger)


def test_certificate_for_unknown_guest_is_rejected(home: Path) -> None:
    ledger = open_test_ledger(home)
    with pytest.raises(ValueError, match="unknown guest"):
        write(ledger, mesh_created(), make_guest_certified_record("91", "01"))
    ledger.rollback()

"""Resolving name conflicts between non-member certificate holders (guests) after a split brain."""

from pathlib import Path

import pytest

from broker.common.units import UnixSeconds
from broker.server.cluster.replication.guest_conflicts import resolve_guest_conflicts
from broker.server.cluster.replication.logic.conflict_resolution import (
    plan_merge_of_unreplicated_entries,
)
from broker.server.cluster.replication.reviews import describe_merge_conflict_review
from broker.server.engine.core.batch import Batch
from broker.server.ledger.ledger import Ledger
from broker.wire.journal.facts import AnyFact, GuestRevoked, MergeConflict, RecordOrigin
from tests.support.ledger import merge_model
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    make_failover_promoted_record,
    make_guest_changed_record,
    make_guest_created_record,
    make_guest_revoked_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, write
from tests.support.ledger.old_schema_versions import assert_ledger_intact

FAX, TV = "fax.home.arpa", "tv.home.arpa"


@pytest.fixture
def ledger(home: Path) -> Ledger:
    """A ledger in term 2 that receives the unreplicated entries of the term 1 primary."""
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        member_joined("atlas", "a0", "standby"),
        certificate_issued("a0", "f0"),
    )
    ledger.begin()
    ledger.set_term(2)
    ledger.append(make_failover_promoted_record("a0", "atlas"), actor="x", now=NOW)
    ledger.commit()
    return ledger


def merge_former_primary_records(ledger: Ledger, *rows: AnyFact, at: int) -> list[AnyFact]:
    """Merge entries that the former primary wrote at `at`, and return the records written."""
    orphans = [
        merge_model.make_unreplicated(
            RecordOrigin(1, 12 + index, "boreas", "bb", UnixSeconds(at), "ann", f"{index:04x}"),
            fact,
        )
        for index, fact in enumerate(rows)
    ]
    batch, mesh = Batch(ledger, NOW), ledger.mesh()
    assert mesh is not None
    for fact in plan_merge_of_unreplicated_entries(orphans, ledger):
        batch.append(fact, "boreas")
    resolve_guest_conflicts(ledger, batch, mesh, rows, "boreas")
    written = list(batch.facts)
    resolve_guest_conflicts(ledger, batch, mesh, rows, "boreas")
    assert batch.facts == written
    ledger.commit()
    assert_ledger_intact(ledger)
    return written


def active_guest_ids(ledger: Ledger) -> list[str]:
    """Return the IDs of the active guests."""
    return [row.guest_id for row in ledger.guests(("", ""), 9)]


@pytest.mark.parametrize(("at", "stays"), [(NOW - 9, "92"), (NOW + 9, "91")])
def test_older_of_two_guests_with_same_name_wins_and_conflict_is_listed(
    ledger: Ledger, at: int, stays: str
) -> None:
    write(ledger, make_guest_created_record("91", "hub", TV))
    facts = merge_former_primary_records(
        ledger, make_guest_created_record("92", "screen", TV), at=at
    )
    assert active_guest_ids(ledger) == [stays]
    assert [row.guest_id for row in ledger.list_guests_granted_name(TV)] == [stays]
    assert isinstance(facts[-2], GuestRevoked)
    assert isinstance(facts[-1], MergeConflict)
    line = describe_merge_conflict_review(ledger, ledger.reviews(9)[0])
    assert line.kind == "guest"
    assert line.said.startswith(f"{TV} was assigned twice")
    assert f"device make {'hub' if stays == '92' else 'screen'} " in line.todo[0]


def test_guest_revoked_in_a_label_conflict_is_advised_to_use_a_new_label(ledger: Ledger) -> None:
    write(ledger, make_guest_created_record("91", "tv", TV))
    merge_former_primary_records(ledger, make_guest_created_record("92", "tv", FAX), at=NOW + 9)
    line = describe_merge_conflict_review(ledger, ledger.reviews(9)[0])
    assert "tv from boreas was revoked" in line.said
    assert "device make NEW-LABEL " in line.todo[0]


def test_split_brain_merge_keeps_all_guests_whose_names_do_not_conflict(ledger: Ledger) -> None:
    write(ledger, make_guest_created_record("91", "hub", TV))
    merge_former_primary_records(
        ledger,
        make_guest_created_record("92", "cam"),
        make_guest_created_record("93", "old", TV),
        make_guest_revoked_record("93"),
        at=NOW - 9,
    )
    assert active_guest_ids(ledger) == ["92", "91"]
    assert ledger.count_open_reviews() == 0


def test_older_guest_wins_a_conflict_over_a_name_that_was_added_later(ledger: Ledger) -> None:
    write(
        ledger,
        make_guest_created_record("91", "hub", TV),
        make_guest_created_record("92", "cam", FAX),
        make_guest_created_record("93", "new", "x.home.arpa"),
    )
    merge_former_primary_records(
        ledger, make_guest_changed_record("92", FAX, "x.home.arpa"), at=NOW + 9
    )
    assert active_guest_ids(ledger) == ["92", "91"]


def test_member_always_wins_name_conflict_with_guest(ledger: Ledger) -> None:
    write(ledger, make_guest_created_record("91", "nas", TV), member_joined("web1", "a1"))
    merge_former_primary_records(
        ledger,
        member_joined("nas", "a2"),
        make_guest_created_record("92", "web", "web1.lab.internal"),
        at=NOW + 9,
    )
    assert active_guest_ids(ledger) == []
    assert ledger.member_by_host("nas") is not None

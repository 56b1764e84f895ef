"""CA rollover state in the ledger: at most one is open, even after a split-brain merge."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from broker.common.units import UnixSeconds
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections.projection import rebuild_derived_tables
from broker.wire.codec import encode_journal_record
from broker.wire.journal.facts import (
    AnyFact,
    MeshCreated,
    RecordMergedFromFormerPrimary,
    RecordOrigin,
    RolloverAborted,
    RolloverFinished,
    RolloverOldRootRetired,
    RolloverStarted,
)
from tests.support.ledger import merge_model
from tests.support.ledger.ledger_helpers import both_backends, open_test_ledger, sqlite_connection

pytestmark = both_backends

NOW = UnixSeconds(1_000_000)
OLD, NEW, OTHER = "0a" * 32, "0b" * 32, "0c" * 32


@pytest.fixture
def ledger(home: Path) -> Iterator[Ledger]:
    """A ledger with an open transaction, for a mesh that uses the old CA."""
    ledger = open_test_ledger(home)
    ledger.begin()
    ledger.append(
        MeshCreated("aa" * 16, "home", "home.internal", OLD, True, False, (), ()),
        actor="init",
        now=NOW,
    )
    yield ledger
    ledger.close()


def make_rollover_started_record(pin: str = NEW, retiring: str = OLD) -> RolloverStarted:
    """Return the record that starts a CA rollover from root fingerprint `retiring` to `pin`."""
    return RolloverStarted(b"root", b"issuing", pin, retiring, b"r", b"i", b"n", b"c", b"crl")


def append_local_records(ledger: Ledger, *facts: AnyFact) -> None:
    """Append these journal records as this node's own writes."""
    for fact in facts:
        ledger.append(fact, actor="ann", now=NOW)


def append_merged_records(ledger: Ledger, *facts: AnyFact) -> None:
    """Append these records as if a split-brain merge had copied them from a former primary."""
    for number, fact in enumerate(facts, start=ledger.head.sequence + 100):
        origin = RecordOrigin(
            term=1,
            sequence=number,
            node="borea",
            incarnation="ee",
            at=NOW,
            actor="ann",
            hash=f"{number:064x}",
        )
        tag = merge_model.make_unreplicated(origin, fact).fact.__struct_config__.tag
        append_local_records(
            ledger,
            RecordMergedFromFormerPrimary(
                origin=origin, event=str(tag), payload=encode_journal_record(fact)
            ),
        )


def get_root_pin_and_rollover_phase(ledger: Ledger) -> tuple[str, str]:
    """Return the active pin and the phase of the open rollover."""
    mesh, row = ledger.mesh(), ledger.rollover()
    assert mesh is not None
    return mesh.pin, row.phase if row is not None else "none"


def test_pinned_root_changes_only_when_the_ca_rollover_finishes(ledger: Ledger) -> None:
    seen = []
    for fact in (
        make_rollover_started_record(),
        RolloverFinished(NEW, OLD),
        RolloverOldRootRetired(OLD),
    ):
        append_local_records(ledger, fact)
        seen.append(get_root_pin_and_rollover_phase(ledger))
    assert seen == [(OLD, "trusting"), (NEW, "switched"), (NEW, "none")]
    row = ledger.find_rollover_by_new_root_pin(NEW)
    assert row is not None
    assert (row.phase, row.retiring_pin, row.root_crl) == ("retired", OLD, b"crl")


def test_every_ca_rollover_step_increments_the_trust_bundle_sequence_number(ledger: Ledger) -> None:
    for fact in (
        make_rollover_started_record(),
        RolloverFinished(NEW, OLD),
        RolloverOldRootRetired(OLD),
    ):
        append_local_records(ledger, fact)
        assert ledger.get_last_bundle_change_sequence() == ledger.head.sequence


@pytest.mark.parametrize(
    ("before", "fact"),
    [
        ((), make_rollover_started_record(retiring=OTHER)),
        ((make_rollover_started_record(),), make_rollover_started_record(OTHER)),
        ((make_rollover_started_record(), RolloverAborted(NEW)), make_rollover_started_record(NEW)),
        ((), RolloverFinished(NEW, OLD)),
        ((make_rollover_started_record(),), RolloverFinished(NEW, OTHER)),
        ((make_rollover_started_record(),), RolloverOldRootRetired(OLD)),
        ((make_rollover_started_record(), RolloverFinished(NEW, OLD)), RolloverAborted(NEW)),
        ((make_rollover_started_record(), RolloverAborted(NEW)), RolloverFinished(NEW, OLD)),
    ],
)
def test_out_of_order_rollover_step_is_rejected_locally_but_ignored_in_split_brain_merge(
    ledger: Ledger, before: tuple[AnyFact, ...], fact: AnyFact
) -> None:
    append_local_records(ledger, *before)
    known = get_root_pin_and_rollover_phase(ledger)
    with pytest.raises(ValueError, match="phase"):
        append_local_records(ledger, fact)
    append_merged_records(ledger, fact)
    assert get_root_pin_and_rollover_phase(ledger) == known


def test_rollover_completed_by_a_former_primary_takes_effect_after_split_brain_merge(
    ledger: Ledger,
) -> None:
    """The merge keeps the rollover, since the former primary's members already pin the new root."""
    append_merged_records(ledger, make_rollover_started_record(), RolloverFinished(NEW, OLD))
    assert get_root_pin_and_rollover_phase(ledger) == (NEW, "switched")


def test_rollover_aborted_by_a_former_primary_ends_after_split_brain_merge(ledger: Ledger) -> None:
    append_local_records(ledger, make_rollover_started_record())
    append_merged_records(ledger, RolloverAborted(NEW))
    assert get_root_pin_and_rollover_phase(ledger) == (OLD, "none")


def test_split_brain_merge_ignores_a_former_primary_retiring_the_old_ca(ledger: Ledger) -> None:
    """The former primary retired the old CA without knowing all the members that still use it."""
    append_local_records(ledger, make_rollover_started_record(), RolloverFinished(NEW, OLD))
    append_merged_records(ledger, RolloverOldRootRetired(OLD))
    assert get_root_pin_and_rollover_phase(ledger) == (NEW, "switched")


def test_rebuilding_the_derived_tables_gives_the_same_rollover_state(
    ledger: Ledger, home: Path
) -> None:
    append_local_records(
        ledger,
        make_rollover_started_record(),
        RolloverAborted(NEW),
        make_rollover_started_record(OTHER),
        RolloverFinished(OTHER, OLD),
    )
    append_merged_records(
        ledger, make_rollover_started_record("0d" * 32), RolloverOldRootRetired(OLD)
    )
    ledger.commit()
    sqlite_connection(ledger)
    copy = home / "copy.db"
    with (
        closing(sqlite3.connect(home / "ledger.db")) as source,
        closing(sqlite3.connect(copy)) as target,
    ):
        source.backup(target)
        rebuild_derived_tables(target)
        target.commit()
    rebuilt = Ledger.open(copy, node="atlas")
    assert (
        get_root_pin_and_rollover_phase(rebuilt)
        == get_root_pin_and_rollover_phase(ledger)
        == (OTHER, "switched")
    )
    assert [row.phase for row in rebuilt.rollovers()] == ["aborted", "switched"]
    rebuilt.close()


def test_rollover_row_repr_hides_encrypted_key(ledger: Ledger) -> None:
    append_local_records(ledger, make_rollover_started_record())
    assert "ciphertext" not in repr(ledger.rollover())

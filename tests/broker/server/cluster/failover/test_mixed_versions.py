"""Mixed releases in one mesh: an older standby replicates journal entries from a newer primary.

The tests simulate the newer primary by inserting entries that this release could not write.
"""

from typing import Any

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import UnknownKindError
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.journal.chain import RowMetadata
from broker.server.ledger.projections import projection
from broker.wire.cluster.replication import (
    GetRosterSyncPlan,
    InstallJournalPage,
    JournalPageApplied,
    JournalPageReply,
    ReadJournal,
    RosterSyncPlan,
)
from broker.wire.codec import decode_journal_record, encode_journal_record
from broker.wire.ids import Service
from broker.wire.journal.facts import EnrollmentClosed
from tests.support.mesh.in_process_mesh import InProcessMesh


def _append_raw_journal_entry(mesh: InProcessMesh, fields: dict[str, Any], *, known: bool) -> bytes:
    """Commit a journal entry on the primary, as a newer release would; return its payload."""
    ledger = mesh["atlas"].broker.ledger
    payload = msgspec.msgpack.encode(fields)
    metadata = RowMetadata(ledger.term, wall_clock_s(), "atlas", ledger.incarnation, "ann")
    row = journal.build_next_row(ledger.head, metadata, str(fields["kind"]), payload)
    ledger.begin()
    if known:
        projection.apply_record_and_append_to_journal(
            ledger._connection, row, decode_journal_record(payload)
        )
    else:
        journal.insert(ledger._connection, row)
    ledger._head = journal.make_journal_head_from_row(row)
    ledger.commit()
    return payload


def test_standby_replicates_unknown_field_byte_for_byte(mesh: InProcessMesh) -> None:
    """The hash covers the field, so dropping it would make the journals diverge."""
    mesh.run(1_000)
    fields = msgspec.msgpack.decode(encode_journal_record(EnrollmentClosed()))
    payload = _append_raw_journal_entry(mesh, {**fields, "because": "of the weather"}, known=True)
    mesh.run(4_000, until=lambda: mesh.lag("birch") == 0)
    atlas, birch = mesh["atlas"].broker.ledger, mesh["birch"].broker.ledger
    assert birch.head == atlas.head
    assert birch.list_audit_rows(-1, 1)[0].payload == payload
    assert birch.verify_chain()[2] is None
    assert birch.find_corrupt_derived_tables() == ()


def test_standby_rejects_an_unknown_record_kind_with_upgrade_hint_and_keeps_running(
    mesh: InProcessMesh,
) -> None:
    """A journal entry that cannot be applied must not be skipped silently."""
    mesh.run(1_000)
    birch = mesh["birch"]
    before = birch.broker.ledger.head
    _append_raw_journal_entry(mesh, {"kind": "weather.changed", "to": "rain"}, known=False)
    plan = birch.ask(Service.ROSTER_SYNC, GetRosterSyncPlan(), RosterSyncPlan)
    read = ReadJournal(peer=birch.peer, locator=plan.locator, wait_ms=0)
    page = mesh["atlas"].ask(Service.GATEWAY, read, JournalPageReply).page
    for _ in range(3):
        with pytest.raises(UnknownKindError, match=r"weather\.changed.* newer release") as caught:
            birch.ask(
                Service.ROSTER_SYNC,
                InstallJournalPage("atlas", page, plan.locator[0].hash),
                JournalPageApplied,
            )
        assert "upgrade this node" in caught.value.hint
    mesh.run(3_000)
    assert birch.broker.ledger.head == before
    assert (birch.role, mesh["atlas"].role) == ("standby", "primary")
    assert birch.broker.ledger.verify_chain()[2] is None

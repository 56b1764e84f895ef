"""Members remember the newest journal entry they saw (its head) and so detect a rollback."""

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.server.cluster.audit.journal_head_witness import get_newest_seen_journal_head
from broker.wire.cluster.audit import AuditVerificationResult, VerifyAudit
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.hosts.enrollment import EnrollmentView, SetTOTPEnrollmentOpen
from broker.wire.hosts.roster import HeartbeatAnswer
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.failover_helpers import MakeMesh, get_journal_event_names
from tests.support.mesh.heartbeats import make_heartbeat_request
from tests.support.mesh.in_process_mesh import InProcessMesh


def append_journal_entries(mesh: InProcessMesh, count: int) -> None:
    """Append `count` entries to the primary's journal."""
    for number in range(count):
        is_open = bool(number % 2)
        mesh.primary().ask(Service.CONSOLE, SetTOTPEnrollmentOpen(is_open, "ann"), EnrollmentView)


def verify_journal(mesh: InProcessMesh) -> AuditVerificationResult:
    """Verify the primary's journal."""
    return wait_for_deferred_reply(mesh.primary().broker, VerifyAudit(), AuditVerificationResult)


def test_audit_verify_counts_members_whose_remembered_journal_head_matches(
    make_mesh: MakeMesh,
) -> None:
    mesh = make_mesh("birch", "cedar")
    append_journal_entries(mesh, 3)
    mesh.run(3_000)
    found = verify_journal(mesh)
    assert (found.first_bad, found.witnesses, found.contradicted_by) == (None, 2, ())


@pytest.mark.long
def test_journal_rollback_is_detected_by_members(make_mesh: MakeMesh) -> None:
    """Members detect that the primary's journal was replaced with an older copy.

    The old copy has a valid hash chain, so the primary cannot detect the rollback by itself.
    """
    mesh = make_mesh("birch", "cedar")
    mesh.run(2_000)
    atlas = mesh["atlas"]
    ledger = atlas.broker.paths.ledger
    old_ledger_copies: list[bytes] = []
    atlas.restart(lambda: old_ledger_copies.append(ledger.read_bytes()))
    append_journal_entries(mesh, 6)
    mesh.run(3_000)
    remembered = get_newest_seen_journal_head(mesh["birch"].broker.subsystems.audit)
    assert remembered is not None

    atlas.restart(lambda: ledger.write_bytes(old_ledger_copies[0]))
    append_journal_entries(mesh, 2)
    mesh.run(26_000)

    assert "audit.broken" in get_journal_event_names(mesh, "atlas")
    verdict = verify_journal(mesh)
    assert verdict.first_bad is None
    assert verdict.contradicted_by == ("birch", "cedar")
    warnings = mesh["atlas"].ask(Service.CONSOLE, GetStatus(), StatusView).warnings
    assert any("rolled back" in text for text in warnings)
    assert get_journal_event_names(mesh, "atlas").count("audit.broken") == 2

    atlas.restart()
    assert verify_journal(mesh).contradicted_by == ("birch", "cedar")


@pytest.mark.long
def test_member_persists_newest_journal_head_across_restart(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    mesh.run(2_000)
    append_journal_entries(mesh, 3)
    mesh.run(65_000)
    subsystems = mesh["birch"].broker.subsystems
    before = get_newest_seen_journal_head(subsystems.audit)
    assert before is not None
    assert subsystems.node.mesh_view.bundle is not None
    assert before.sequence > subsystems.node.mesh_view.bundle.head.sequence
    mesh["atlas"].down = True
    mesh["birch"].restart()
    assert get_newest_seen_journal_head(mesh["birch"].broker.subsystems.audit) == before


def test_unknown_journal_head_is_reported_only_after_grace_period(make_mesh: MakeMesh) -> None:
    """An unknown journal entry reported by a member is not treated as tampering immediately.

    The entry may have been written by a former primary and still await the split-brain merge.
    """
    mesh = make_mesh("birch")
    mesh.run(2_000)
    subsystems = mesh["atlas"].broker.subsystems
    known = JournalHeadPosition(
        1, 2, subsystems.core.ledger.get_row_hash_at_sequence(2), "atlas", wall_clock_s()
    )
    beat = msgspec.structs.replace(make_heartbeat_request(mesh, "birch"), witness=known)
    mesh["atlas"].ask(Service.GATEWAY, beat, HeartbeatAnswer)
    unknown = msgspec.structs.replace(known, hash="ab" * 32)
    beat = msgspec.structs.replace(beat, witness=unknown)
    mesh["atlas"].ask(Service.GATEWAY, beat, HeartbeatAnswer)
    mesh.run(5_000)
    assert "audit.broken" not in get_journal_event_names(mesh, "atlas")
    mesh.run(10_000)
    assert get_journal_event_names(mesh, "atlas").count("audit.broken") == 1

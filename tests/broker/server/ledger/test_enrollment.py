"""Ledger queries for enrollment: mesh settings, invites, approvals and TOTP steps."""

from pathlib import Path

import pytest

from broker.common.units import UnixSeconds
from broker.server.ledger.features import enrollment
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import ApprovalRow, InviteRow, MeshRow
from broker.wire.authority.policy import Policy
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    DAY_S,
    NOW,
    make_approval_requested_record,
    make_invite_created_record,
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


def _get_mesh_row(ledger: Ledger) -> MeshRow:
    row = ledger.mesh()
    assert row is not None
    return row


def _get_invite_row(ledger: Ledger, invite_id: str = "b1") -> InviteRow:
    row = ledger.invite(invite_id)
    assert row is not None
    return row


def _get_approval_row(ledger: Ledger, approval_id: str = "c1") -> ApprovalRow:
    row = ledger.approval(approval_id)
    assert row is not None
    return row


def test_mesh_row_reads_back_and_enrollment_opens_and_closes(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created())
    assert _get_mesh_row(ledger) == MeshRow(
        mesh_id="aa",
        name="lab",
        domain="lab.internal",
        pin="cc",
        enrollment_open=False,
        policy=Policy(names=("lab.internal",), networks=("127.0.0.0/8",), approval=True),
        created_at=NOW,
    )
    write(ledger, facts.EnrollmentOpened())
    assert _get_mesh_row(ledger).enrollment_open
    write(ledger, facts.EnrollmentClosed())
    assert not _get_mesh_row(ledger).enrollment_open
    ledger.close()


def test_used_invite_keeps_its_first_redeemer(home: Path) -> None:
    """A used invite stays bound to its first member despite a second use or a later revocation."""
    ledger = open_test_ledger(home)
    write(ledger, make_invite_created_record("b1"))
    assert _get_invite_row(ledger) == InviteRow(
        "b1", "web1", (), UnixSeconds(NOW + DAY_S), "open", "", "", NOW, 1
    )
    write(ledger, facts.InviteUsed("b1", "a1", "dd"))
    write(ledger, facts.InviteUsed("b1", "a2", "ee"), facts.InviteRevoked("b1"))
    used = _get_invite_row(ledger)
    assert (used.state, used.member_id, used.key_hash) == ("used", "a1", "dd")
    ledger.close()


def test_invites_are_listed_newest_first_and_revocation_is_recorded(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        *(make_invite_created_record(f"b{number}") for number in range(5)),
        facts.InviteRevoked("b1"),
    )
    assert _get_invite_row(ledger).state == "revoked"
    assert [row.invite_id for row in ledger.invites(3)] == ["b4", "b3", "b2"]
    assert ledger.invite("zz") is None
    ledger.close()


@pytest.mark.long
def test_invites_by_prefix_finds_old_invites_using_an_index(home: Path) -> None:
    """Lookup by ID prefix covers all invites, or the oldest open ones could not be revoked."""
    ledger = open_test_ledger(home)
    write(
        ledger,
        mesh_created(),
        *(make_invite_created_record(f"{number:08x}") for number in range(1200)),
    )
    assert [row.invite_id for row in ledger.find_invites_by_id_prefix("00000000")] == ["00000000"]
    assert len(ledger.find_invites_by_id_prefix("0000000")) == 2
    assert ledger.find_invites_by_id_prefix("f") == []
    plan = (
        sqlite_connection(ledger)
        .execute(f"EXPLAIN QUERY PLAN {enrollment._INVITES_BY_PREFIX}", ("a", "ag"))
        .fetchall()
    )
    assert "SEARCH" in plan[0][3]
    ledger.close()


def test_approval_keeps_all_request_fields_across_reopen(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, make_approval_requested_record("c1"))
    ledger.close()
    reopened = open_test_ledger(home)
    fact = make_approval_requested_record("c1")
    row = _get_approval_row(reopened)
    for field in fact.__struct_fields__:
        assert getattr(row, field) == getattr(fact, field)
    assert (row.requested_at, row.state, row.operator, row.member_id) == (NOW, "pending", "", "")
    reopened.close()


def test_first_approval_decision_wins(home: Path) -> None:
    """Later decisions by other operators are ignored."""
    ledger = open_test_ledger(home)
    write(
        ledger,
        make_approval_requested_record("c1"),
        facts.ApprovalDenied("c1", "ann", "unknown box"),
    )
    write(ledger, facts.ApprovalGranted("c1", "bob"), facts.ApprovalExpired("c1"))
    row = _get_approval_row(ledger)
    assert (row.state, row.operator, row.reason) == ("denied", "ann", "unknown box")
    assert ledger.count_pending_approvals() == 0
    ledger.close()


def test_join_marks_its_approval_as_issued(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, make_approval_requested_record("c1"), facts.ApprovalGranted("c1", "ann"))
    assert _get_approval_row(ledger).state == "approved"
    write(ledger, member_joined("web1", "a1", approval_id="c1"))
    row = _get_approval_row(ledger)
    assert (row.state, row.operator, row.member_id) == ("issued", "ann", "a1")
    ledger.close()


def test_approvals_list_pending_oldest_first_then_decided_newest_first(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *(make_approval_requested_record(f"c{number}") for number in range(6)))
    write(ledger, facts.ApprovalGranted("c1", "ann"), facts.ApprovalDenied("c3", "ann", ""))

    def listed_approval_ids(state: str, limit: int = 9) -> list[str]:
        return [row.approval_id for row in ledger.approvals(state, limit)]

    assert listed_approval_ids("") == ["c0", "c2", "c4", "c5", "c3", "c1"]
    assert listed_approval_ids("", 5) == ["c0", "c2", "c4", "c5", "c3"]
    assert listed_approval_ids("", 2) == ["c0", "c2"]
    assert (
        listed_approval_ids("pending", 1),
        listed_approval_ids("denied"),
        listed_approval_ids("issued"),
    ) == (["c0"], ["c3"], [])
    assert ledger.count_pending_approvals() == 4
    ledger.close()


def test_approval_by_key_returns_newest_request_for_host_and_key(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        make_approval_requested_record("c1"),
        make_approval_requested_record("c2"),
        make_approval_requested_record("c3", host="db"),
    )
    found = ledger.find_approval_by_host_and_key("web1", "ee")
    assert found is not None
    assert found.approval_id == "c2"
    assert ledger.find_approval_by_host_and_key("web1", "00") is None
    assert ledger.find_approval_by_host_and_key("mail", "ee") is None
    ledger.close()


def test_only_pending_approvals_expire(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(
        ledger,
        make_approval_requested_record("c1", expires_at=NOW + 9),
        make_approval_requested_record("c2", expires_at=NOW + 5),
        make_approval_requested_record("c3"),
    )
    write(
        ledger,
        make_approval_requested_record("c4", expires_at=NOW + 1),
        facts.ApprovalGranted("c4", "ann"),
    )
    assert ledger.list_expired_approval_ids(NOW + 4) == []
    assert ledger.list_expired_approval_ids(NOW + 9) == ["c2", "c1"]
    write(ledger, facts.ApprovalExpired("c2"))
    assert ledger.list_expired_approval_ids(NOW + 9) == ["c1"]
    assert _get_approval_row(ledger, "c2").state == "expired"
    ledger.close()


def test_used_totp_step_stays_used_across_reopen(home: Path) -> None:
    """A code cannot be replayed after a restart."""
    ledger = open_test_ledger(home)
    assert not ledger.is_totp_step_used(7)
    write(ledger, facts.TOTPStepUsed(7))
    ledger.close()
    reopened = open_test_ledger(home)
    assert (reopened.is_totp_step_used(7), reopened.is_totp_step_used(8)) == (True, False)
    reopened.close()

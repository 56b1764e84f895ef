"""The audit log is complete and exportable, and tampering is detected even offline."""

import threading
from pathlib import Path

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.errors import BadPassphraseError, BusyError, ConflictError, StorageError
from broker.server.cluster.audit.trail import VERIFY_JOB
from broker.wire.authority.ca import CAInfoView, LockAuthority, UnlockAuthority
from broker.wire.base import Request
from broker.wire.cluster.audit import (
    AuditLogEntry,
    AuditVerificationResult,
    AuditView,
    GetComplianceReport,
    ListAudit,
    VerifyAudit,
)
from broker.wire.hosts.enrollment import EnrollmentView, SetTOTPEnrollmentOpen
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.journal.facts import MemberJoined, MemberRevoked
from broker.wire.journal.hash_chain import row_hash, verify_audit_export
from broker.wire.node import NodeEndpoint
from tests.support.mesh.backup_helpers import collect_deferred_replies
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.polling import eventually


@pytest.fixture
def broker(home: Path) -> InProcessBroker:
    """Return a primary whose journal records eight changes to the TOTP enrollment setting."""
    broker = InProcessBroker.create_with_new_mesh(home)
    for number in range(8):
        is_open = bool(number % 2)
        broker.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(is_open, "ann"), EnrollmentView)
    return broker


def export_audit_entries(
    broker: InProcessBroker, after: int = 0, limit: int = 3
) -> list[AuditLogEntry]:
    """Return the entries of an audit log export, fetched page by page."""
    lines: list[AuditLogEntry] = []
    while True:
        ask = ListAudit(after, limit, full=True)
        page = broker.ask(Service.CONSOLE, ask, AuditView).rows
        if not page:
            return lines
        lines.extend(page)
        after = page[-1].sequence


def test_full_audit_export_verifies_up_to_the_last_journal_entry(broker: InProcessBroker) -> None:
    verdict = verify_audit_export(export_audit_entries(broker))
    head = broker.ledger.head
    assert (verdict.first_bad, verdict.first, verdict.last) == (None, 1, head.sequence)
    assert verdict.head_hash == head.hash


def test_partial_audit_export_verifies_from_its_first_entry(broker: InProcessBroker) -> None:
    verdict = verify_audit_export(export_audit_entries(broker, after=4))
    assert (verdict.first_bad, verdict.first) == (None, 5)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"actor": "nobody"}, "hash"),
        ({"at": 1}, "hash"),
        ({"term": 7}, "hash"),
        ({"payload": b"\x80"}, "hash"),
        ({"hash": "ab" * 32}, "hash"),
        ({"node": "elsewhere"}, "hash"),
        ({"event": "mesh.destroyed"}, "hash"),
        ({"fields": {"host": "innocent"}}, "fields"),
        ({"previous_hash": "ab" * 32}, "previous hash"),
    ],
)
def test_verify_export_identifies_modified_row(
    change: dict[str, object], expected: str, broker: InProcessBroker
) -> None:
    """Verification finds an edited audit entry, even if only its unhashed `fields` changed."""
    lines = export_audit_entries(broker)
    lines[4] = msgspec.structs.replace(lines[4], **change)
    verdict = verify_audit_export(lines)
    assert verdict.first_bad == 5
    assert expected in verdict.detail
    assert (verdict.rows, verdict.last) == (4, 4)


def test_verify_export_detects_removed_or_duplicated_row(broker: InProcessBroker) -> None:
    lines = export_audit_entries(broker)
    without = verify_audit_export(lines[:3] + lines[4:])
    assert (without.first_bad, without.detail) == (4, "row 4 is missing; the next row is 5")
    again = verify_audit_export([*lines[:4], lines[3], *lines[4:]])
    assert again.first_bad == 5


def test_verify_export_rejects_a_first_entry_that_has_a_previous_hash(
    broker: InProcessBroker,
) -> None:
    """Otherwise a renumbered tail of the journal would pass as the whole journal."""
    first = export_audit_entries(broker)[0]
    before = b"\xab" * 32
    hashed = (1, first.term, first.at, first.node, first.incarnation, first.actor, first.event)
    digest = row_hash(before, (*hashed, first.payload))
    forged = msgspec.structs.replace(first, previous_hash=before.hex(), hash=digest.hex())
    assert verify_audit_export([forged]).first_bad == 1


def test_audit_page_is_limited_in_size_without_skipping_rows(
    broker: InProcessBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.server.cluster.audit.trail.PAGE_BYTES_MAX", 1_000)
    page = broker.ask(Service.CONSOLE, ListAudit(0, 500, full=True), AuditView)
    assert 0 < len(page.rows) < page.head_sequence
    assert verify_audit_export(export_audit_entries(broker, limit=500)).last == page.head_sequence
    newest = broker.ask(Service.CONSOLE, ListAudit(-1, 500), AuditView)
    assert newest.rows[-1].sequence == page.head_sequence
    assert [row.sequence for row in newest.rows] == sorted(row.sequence for row in newest.rows)


def test_audit_page_omits_raw_payload_by_default(broker: InProcessBroker) -> None:
    rows = broker.ask(Service.CONSOLE, ListAudit(0, 5), AuditView).rows
    assert all(row.payload == b"" and row.previous_hash == "" for row in rows)


def test_audit_verify_reports_first_tampered_row(broker: InProcessBroker) -> None:
    """The chain is recomputed from the database file, not from memory."""
    assert wait_for_deferred_reply(broker, VerifyAudit(), AuditVerificationResult).first_bad is None
    broker.ledger._connection.execute("DROP TRIGGER journal_is_append_only")
    broker.ledger._connection.execute("UPDATE journal SET actor = 'nobody' WHERE sequence = 4")
    verdict = wait_for_deferred_reply(broker, VerifyAudit(), AuditVerificationResult)
    assert verdict.first_bad == 4
    assert "hash" in verdict.detail


def test_denied_request_is_in_audit_log(broker: InProcessBroker) -> None:
    with pytest.raises(ConflictError):
        broker.ask(Service.CONSOLE, RevokeMember("atlas", "x", "eve"), RevocationAnswer)
    events = [row.event for row in broker.ledger.list_audit_rows(0, 1000)]
    assert events[-1] == "action.refused"


def test_failed_unlock_is_in_audit_log(broker: InProcessBroker) -> None:
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    with pytest.raises(BadPassphraseError):
        wait_for_deferred_reply(broker, UnlockAuthority(b"not the passphrase", "eve"), CAInfoView)
    row = broker.ledger.list_audit_rows(-1, 1)[0]
    assert (row.event, row.actor) == ("ca.unlock_failed", "eve")


def test_newline_in_free_text_cannot_forge_audit_line(broker: InProcessBroker) -> None:
    forged = 'lost"}\n{"event": "mesh.destroyed"'
    member = broker.ledger.member_by_host("atlas")
    assert member is not None
    broker.ledger.begin()
    fact = MemberRevoked("ab" * 16, "atlas", forged)
    broker.ledger.append(fact, actor="ann\n", now=member.joined_at)
    broker.ledger.commit()
    line = export_audit_entries(broker)[-1]
    raw = msgspec.json.encode(line)
    assert b"\n" not in raw
    back = msgspec.json.decode(raw, type=AuditLogEntry)
    assert (back.fields["reason"], back.actor) == (forged, "ann\n")
    assert verify_audit_export(export_audit_entries(broker)).first_bad is None


def test_change_is_rolled_back_if_audit_row_cannot_be_written(broker: InProcessBroker) -> None:
    """The request fails with a storage error and has no effect."""
    before = broker.ledger.head
    broker.ledger._connection.execute("PRAGMA query_only = ON")
    with pytest.raises(StorageError):
        broker.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(False, "ann"), EnrollmentView)
    broker.ledger._connection.execute("PRAGMA query_only = OFF")
    assert broker.ledger.head == before
    mesh = broker.ledger.mesh()
    assert mesh is not None
    assert mesh.enrollment_open


def test_all_changes_in_one_batch_are_recorded_in_order(broker: InProcessBroker) -> None:
    identity = broker.register_worker(Service.CONSOLE)
    calls: list[tuple[bytes, Request, bytes]] = [
        (identity, SetTOTPEnrollmentOpen(False, "ann"), b"a" * 16),
        (identity, RevokeMember("nobody", "x", "ann"), b"b" * 16),
        (identity, SetTOTPEnrollmentOpen(True, "bob"), b"c" * 16),
    ]
    broker.dispatch_request_batch(calls)
    recorded = [(row.event, row.actor) for row in broker.ledger.list_audit_rows(-1, 3)]
    assert recorded == [
        ("enrollment.closed", "ann"),
        ("action.refused", "ann"),
        ("enrollment.opened", "bob"),
    ]


def test_revocation_in_large_batch_survives_crash(
    broker: InProcessBroker,
) -> None:
    broker.ledger.begin()
    joined = make_member_joined_record("nas")
    broker.ledger.append(joined, actor="ann", now=wall_clock_s())
    broker.ledger.commit()
    before = broker.ledger.head.sequence
    identity = broker.register_worker(Service.CONSOLE)
    calls: list[tuple[bytes, Request, bytes]] = [
        (identity, SetTOTPEnrollmentOpen(bool(number % 2), "ann"), bytes([number]) * 16)
        for number in range(40)
    ]
    calls.insert(20, (identity, RevokeMember("nas", "stolen", "bob"), b"r" * 16))
    broker.dispatch_request_batch(calls)
    assert broker.ledger.head.sequence == before + 41
    broker.crash()
    member = broker.ledger.find_latest_member_by_host("nas")
    assert member is not None
    assert member.state == "revoked"


def make_member_joined_record(host: str) -> MemberJoined:
    """Return a `MemberJoined` journal record for this host."""
    endpoint = NodeEndpoint(host, ("127.0.0.200",), 7642, 7643, f"{host}.home.internal")
    return MemberJoined("cd" * 16, host, (host,), "member", endpoint, "invite")


def test_running_audit_verification_does_not_block_ca_unlock(broker: InProcessBroker) -> None:
    """Verification can take a minute, and any token with the `audit` scope can start it."""
    subsystems, held = broker.subsystems, threading.Event()
    broker.ask(Service.CONSOLE, LockAuthority("ann"), CAInfoView)
    assert subsystems.core.background.run_unless_already_running(
        VERIFY_JOB, held.wait, lambda _batch, _outcome: None
    )
    try:
        for request in (VerifyAudit(), GetComplianceReport()):
            with pytest.raises(BusyError):
                broker.ask(Service.CONSOLE, request, AuditVerificationResult)
        view = wait_for_deferred_reply(
            broker, UnlockAuthority(PASSPHRASE.encode(), "ann"), CAInfoView
        )
        assert view.state == "unlocked"
    finally:
        held.set()
    eventually(lambda: collect_deferred_replies(broker) is not None and _verify_job_is_idle(broker))


def _verify_job_is_idle(broker: InProcessBroker) -> bool:
    return broker.subsystems.core.background.run_unless_already_running(
        VERIFY_JOB, lambda: None, lambda _batch, _outcome: None
    )

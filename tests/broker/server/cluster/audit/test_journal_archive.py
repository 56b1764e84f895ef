"""Old journal entries move to the archive file, where audit, backup and migration find them."""

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import msgspec
import pytest

from broker.common.clock import wall_clock_s
from broker.common.settings.sections import Settings
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.audit import journal_head_witness
from broker.server.cluster.audit.retention import (
    CHECK_INTERVAL_MS,
    STARTUP_DELAY_MS,
    start_archiving_if_due,
)
from broker.server.cluster.audit.trail import VERIFY_JOB
from broker.server.engine.node.ledger_factory import audit_local_ledger, open_local_ledger
from broker.server.ledger.journal.trimming import ArchivedRange
from broker.server.subcommands.archive import archive_rows_past_retention
from broker.server.subcommands.destroy import destroy_mesh
from broker.server.subcommands.migrate import migrate_ledger_to_other_backend
from broker.wire.authority.cross_sign_and_migrate import LedgerMigrationParams
from broker.wire.cluster.audit import AuditVerificationResult, AuditView, ListAudit, VerifyAudit
from broker.wire.cluster.backup import AUDIT_EXPORT_FILE, DestroyParams
from broker.wire.cluster.signed_statements import JournalHeadPosition
from broker.wire.ids import Service
from broker.wire.journal.facts import PeerCertificateRejected
from tests.support.ledger.trimming_helpers import (
    count_unarchived_rows,
    read_full_journal,
    small_trim_limits,
)
from tests.support.mesh.backup_helpers import (
    RestoreTarget,
    collect_deferred_replies,
    send_request_and_wait_for_reply,
    take_backup,
)
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.polling import eventually
from tests.support.postgres_cluster import PostgresCluster

__all__ = ["small_trim_limits"]
OLD_S = 30 * 86_400


def append_old_journal_entries(broker: InProcessBroker, rows: int = 100) -> None:
    """Append month-old authentication failures, which are eligible for archiving."""
    ledger = broker.ledger
    ledger.begin()
    for number in range(rows):
        fact = PeerCertificateRejected(f"10.0.0.{number % 200}", "", "not_a_member")
        ledger.append(fact, actor="gateway", now=UnixSeconds(wall_clock_s() - OLD_S))
    ledger.commit()


@pytest.fixture
def broker(home: Path, small_trim_limits: None) -> InProcessBroker:  # noqa: ARG001 (needed for its side effect)
    """A primary whose journal has entries old enough to archive."""
    broker = InProcessBroker.create_with_new_mesh(home)
    append_old_journal_entries(broker)
    broker.subsystems.audit.archive = partial(
        archive_rows_past_retention, broker.settings, broker.paths
    )
    return broker


def run_archive_check(broker: InProcessBroker, now_ms: int) -> None:
    """Run the periodic archive check at this monotonic time."""
    start_archiving_if_due(broker.subsystems.audit, Millis(now_ms), UnixSeconds(wall_clock_s()))


def archive_all_old_journal_entries(broker: InProcessBroker) -> InProcessBroker:
    """Run the archiver until no old journal entries remain in the ledger."""
    now_ms = broker.subsystems.core.started_ms + STARTUP_DELAY_MS
    while broker.ledger.has_rows_to_archive(wall_clock_s() - OLD_S // 2):
        before = broker.ledger.get_archived_rows_watermark().sequence
        run_archive_check(broker, now_ms)
        eventually(
            lambda before=before: (
                collect_deferred_replies(broker)
                or broker.ledger.get_archived_rows_watermark().sequence > before
            )
        )
        now_ms += CHECK_INTERVAL_MS
    return broker


def test_old_journal_entries_are_archived_after_a_delay_and_stay_in_the_audit_log(
    broker: InProcessBroker,
) -> None:
    before = read_full_journal(broker.ledger)
    run_archive_check(broker, broker.subsystems.core.started_ms + STARTUP_DELAY_MS - 1)
    assert not broker.paths.archive.exists()
    archive_all_old_journal_entries(broker)
    assert broker.paths.archive.stat().st_mode & 0o777 == 0o600
    assert count_unarchived_rows(broker.ledger) < len(before) // 2
    assert read_full_journal(broker.ledger) == before
    page = broker.ask(Service.CONSOLE, ListAudit(3, 50), AuditView)
    assert [line.sequence for line in page.rows] == list(range(4, 54))
    verdict = send_request_and_wait_for_reply(broker, Service.CONSOLE, VerifyAudit())
    assert isinstance(verdict, AuditVerificationResult)
    assert (verdict.rows, verdict.first_bad) == (len(before), None)


@pytest.mark.long
def test_archive_subcommand_works_while_broker_has_ledger_open(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    append_old_journal_entries(broker, 2100)
    broker.paths.settings.write_text('[node]\nname = "atlas"\n')
    argv = [sys.executable, "-m", "broker", "archive", str(broker.paths.settings)]
    done = subprocess.run(argv, capture_output=True, check=False)
    passed = msgspec.json.decode(done.stdout, type=ArchivedRange)
    assert broker.ledger.delete_archived_rows(passed)
    assert audit_local_ledger(broker.settings, broker.paths).chain.first_bad is None
    broker.paths.archive.write_bytes(b"x" * 5000)
    append_old_journal_entries(broker, 2100)
    done = subprocess.run(argv, capture_output=True, check=False)
    assert json.loads(done.stdout)["code"] == "ledger_damaged"


def test_missing_journal_archive_is_reported_and_causes_no_journal_head_mismatch(
    broker: InProcessBroker,
) -> None:
    """A deleted archive is reported as damage, and members' reports of its entries are ignored.

    Each member reports the newest journal entry that it saw, which may have been in the archive.
    """
    archive_all_old_journal_entries(broker)
    gone = next(row for row in read_full_journal(broker.ledger) if row.event == "auth.failed")
    broker.paths.archive.unlink()
    append_old_journal_entries(broker)
    run_archive_check(broker, broker.subsystems.core.started_ms + 10 * CHECK_INTERVAL_MS)
    eventually(lambda: collect_deferred_replies(broker) or broker.subsystems.audit.damage)
    assert "ledger.archive" in broker.subsystems.audit.damage
    verdict = send_request_and_wait_for_reply(broker, Service.CONSOLE, VerifyAudit())
    assert isinstance(verdict, AuditVerificationResult)
    assert (verdict.first_bad, VERIFY_JOB) == (1, "trail")
    audit, (member, *_) = broker.subsystems.audit, broker.ledger.list_ca_key_holders()
    head = JournalHeadPosition(
        gone.term, gone.sequence, gone.hash.hex(), "atlas", UnixSeconds(gone.at)
    )
    journal_head_witness.compare_member_head(audit, member, head, Millis(1), wall_clock_s())
    assert (
        audit.witnesses.count_members_with_matching_head(wall_clock_s()),
        audit.witnesses.list_mismatches_past_grace(Millis(10**12), 0),
    ) == (0, ())


def test_backup_restores_archived_journal_entries(broker: InProcessBroker, home: Path) -> None:
    before = read_full_journal(archive_all_old_journal_entries(broker).ledger)
    file, kit = take_backup(broker), broker.creation.recovery
    restored = RestoreTarget.create_empty(home / "again", broker.settings)
    restored.restore(file, kit)
    ledger = open_local_ledger(restored.settings, restored.paths, node="atlas")
    assert read_full_journal(ledger)[: len(before)] == before
    assert ledger.verify_chain()[2] is None
    assert ledger.get_archived_rows_watermark().sequence
    ledger.close()


@pytest.mark.parametrize("is_lost", [False, True])
def test_destroy_mesh_exports_archived_journal_entries_or_marks_them_missing(
    broker: InProcessBroker, *, is_lost: bool
) -> None:
    count = len(read_full_journal(archive_all_old_journal_entries(broker).ledger))
    broker.ledger.close()
    if is_lost:
        broker.paths.archive.unlink()
    export_dir = Path(destroy_mesh(broker.paths, DestroyParams("home", "ann")).kept)
    lines = [json.loads(line) for line in (export_dir / AUDIT_EXPORT_FILE).read_text().splitlines()]
    assert ("missing" in lines[0]) is is_lost
    assert (len(lines) == count + 1) is not is_lost
    assert (export_dir / "ledger.archive").exists() is not is_lost


@pytest.mark.long
def test_migration_to_postgres_includes_archived_journal_entries(
    broker: InProcessBroker, cluster: PostgresCluster
) -> None:
    before = read_full_journal(archive_all_old_journal_entries(broker).ledger)
    broker.ledger.close()
    cluster.run_sql("DROP DATABASE IF EXISTS archived WITH (FORCE)")
    cluster.run_sql("CREATE DATABASE archived")
    address = cluster.address("archived")
    assert migrate_ledger_to_other_backend(
        broker.settings, broker.paths, LedgerMigrationParams(address)
    ).rows == len(before)
    assert not broker.paths.archive.exists()
    broker_settings = msgspec.structs.replace(broker.settings.broker, database=address)
    migrated: Settings = msgspec.structs.replace(broker.settings, broker=broker_settings)
    ledger = open_local_ledger(migrated, broker.paths, node="atlas")
    assert read_full_journal(ledger) == before
    assert ledger.verify_chain()[2] is None
    ledger.close()

"""The marker for the last verified journal row lets startup skip rechecking the hash chain.

It applies only to the same ledger file and the same boot.
"""

import sqlite3
from pathlib import Path

import msgspec
import pytest

from broker.common.errors import LedgerDamagedError
from broker.server.engine.node import ledger_factory
from broker.server.engine.node.ledger_factory import VERIFIED_HEAD_FILE, VerifiedHeadMarker
from broker.wire.hosts.enrollment import EnrollmentView, SetTOTPEnrollmentOpen
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker


@pytest.fixture
def stopped_broker(home: Path) -> InProcessBroker:
    """A stopped broker with a few journal rows that have been verified once."""
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.paths.run.mkdir(mode=0o700)
    for number in range(6):
        request = SetTOTPEnrollmentOpen(open=bool(number % 2), operator="root")
        broker.ask(Service.CONSOLE, request, EnrollmentView)
    broker.ledger.close()
    ledger_factory.open_and_verify(broker.settings, broker.paths, node="atlas").close()
    return broker


def tamper_with_journal_row(broker: InProcessBroker, sequence: int) -> None:
    """Change the actor of one journal row directly in the database file."""
    connection = sqlite3.connect(broker.paths.ledger)
    triggers = "SELECT name FROM sqlite_master WHERE type = 'trigger'"
    for (name,) in connection.execute(triggers).fetchall():
        connection.execute(f"DROP TRIGGER {name}")
    connection.execute("UPDATE journal SET actor = 'mallory' WHERE sequence = ?", (sequence,))
    connection.commit()
    connection.close()


def test_startup_checks_journal_rows_written_after_the_last_verified_row(
    stopped_broker: InProcessBroker,
) -> None:
    path = stopped_broker.paths.run / VERIFIED_HEAD_FILE
    marker = msgspec.json.decode(path.read_bytes(), type=VerifiedHeadMarker)
    ledger = ledger_factory.open_and_verify(
        stopped_broker.settings, stopped_broker.paths, node="atlas"
    )
    row = ledger.list_audit_rows(2, 1)[0]
    ledger.close()
    earlier = msgspec.structs.replace(marker, sequence=row.sequence, hash=row.hash.hex())
    path.write_bytes(msgspec.json.encode(earlier))
    tamper_with_journal_row(stopped_broker, 6)
    with pytest.raises(LedgerDamagedError, match="row 6"):
        ledger_factory.open_and_verify(stopped_broker.settings, stopped_broker.paths, node="atlas")


@pytest.mark.parametrize(
    "wrong", [{"boot": "another"}, {"inode": 1}, {"hash": "00" * 32}, {"sequence": 10**6}]
)
def test_whole_journal_is_verified_if_boot_id_inode_or_last_verified_row_changed(
    stopped_broker: InProcessBroker, wrong: dict[str, object]
) -> None:
    path = stopped_broker.paths.run / VERIFIED_HEAD_FILE
    marker = msgspec.json.decode(path.read_bytes(), type=VerifiedHeadMarker)
    path.write_bytes(msgspec.json.encode(msgspec.structs.replace(marker, **wrong)))
    tamper_with_journal_row(stopped_broker, 2)
    with pytest.raises(LedgerDamagedError, match="row 2"):
        ledger_factory.open_and_verify(stopped_broker.settings, stopped_broker.paths, node="atlas")


def test_corrupt_or_missing_marker_falls_back_to_full_check(
    stopped_broker: InProcessBroker,
) -> None:
    """The marker is only an optimization and must never cause a failure."""
    (stopped_broker.paths.run / VERIFIED_HEAD_FILE).write_bytes(b"{half")
    ledger_factory.open_and_verify(
        stopped_broker.settings, stopped_broker.paths, node="atlas"
    ).close()
    tamper_with_journal_row(stopped_broker, 2)
    (stopped_broker.paths.run / VERIFIED_HEAD_FILE).unlink()
    with pytest.raises(LedgerDamagedError, match="row 2"):
        ledger_factory.open_and_verify(stopped_broker.settings, stopped_broker.paths, node="atlas")

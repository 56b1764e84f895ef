"""Opening a ledger from an older release upgrades its tables and preserves its journal."""

import sqlite3
from pathlib import Path

import pytest

from broker.common.errors import LedgerDamagedError
from broker.server.ledger import schema
from broker.server.ledger.projections import projection
from broker.wire.journal import facts
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    make_invite_created_record,
    make_member_revoked_record,
    make_merge_conflict_record,
    make_merged_record,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import list_revoked, open_test_ledger, write
from tests.support.ledger.old_schema_versions import (
    assert_ledger_intact,
    create_ledger_with_old_schema,
    read_schema_version,
    read_table_rows,
)

VERSION_1_SCHEMA = Path(__file__).with_name("version_1.sql").read_text(encoding="utf-8")
COPIED_TABLES = ("journal", "head", "local", "requests", "presence")
HISTORY = (
    mesh_created(),
    member_joined("atlas", "f1", "primary"),
    make_invite_created_record("b1"),
    facts.InviteUsed("b1", "a1", "dd"),
    member_joined("web1", "a1"),
    certificate_issued("a1", "01"),
    facts.TOTPStepUsed(7),
    member_joined("db", "a2"),
    certificate_issued("a2", "02"),
    make_member_revoked_record("a2", "db"),
    facts.EnrollmentOpened(),
)


def _downgrade_to_version_1(home: Path) -> Path:
    """Rewrite the ledger in `home` with schema version 1 and return its path."""
    path, new = home / "ledger.db", home / "new.db"
    path.rename(new)
    connection = sqlite3.connect(path, isolation_level=None)
    connection.executescript(VERSION_1_SCHEMA)
    connection.execute(f"ATTACH '{new}' AS new")
    for table in COPIED_TABLES:
        connection.execute(f"INSERT INTO main.{table} SELECT * FROM new.{table}")  # noqa: S608 (constant table names)
    connection.execute("INSERT INTO mesh VALUES (1, 'rotten', '', '', '', 1, 1, '[]', '[]', 0)")
    connection.execute("INSERT INTO totp_steps VALUES (99, 0)")
    connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID:d}")
    connection.execute("PRAGMA user_version = 1")
    connection.close()
    return path


def test_upgrade_from_version_1_rebuilds_tables_from_journal(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *HISTORY)
    before = (
        ledger.head,
        ledger.term,
        ledger.incarnation,
        projection.dump_derived_tables(ledger._connection),
    )
    ledger.close()
    path = _downgrade_to_version_1(home)
    ledger = open_test_ledger(home)
    after = (
        ledger.head,
        ledger.term,
        ledger.incarnation,
        projection.dump_derived_tables(ledger._connection),
    )
    assert after == before
    assert ledger.find_corrupt_derived_tables() == ()
    assert ledger.verify_chain()[2] is None
    write(
        ledger,
        make_merged_record(member_joined("mail", "a3"), 1, 40),
        make_merge_conflict_record("d1"),
    )
    assert (ledger.member_count(), ledger.count_open_reviews()) == (3, 1)
    ledger.close()
    assert read_schema_version(path) == len(schema.MIGRATIONS)


def test_upgrade_with_undecodable_row_leaves_database_unchanged(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, *HISTORY)
    ledger.close()
    path = _downgrade_to_version_1(home)
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("DROP TRIGGER journal_is_append_only")
    connection.execute("UPDATE journal SET payload = x'c1' WHERE sequence = 3")
    connection.close()
    with pytest.raises(LedgerDamagedError, match="cannot be decoded"):
        open_test_ledger(home)
    connection = sqlite3.connect(path)
    assert schema.read_schema_version(connection) == 1
    assert connection.execute("SELECT mesh_id FROM mesh").fetchone() == ("rotten",)
    connection.close()


def test_upgrade_from_version_6_revokes_certificates_for_a_renamed_members_old_name(
    home: Path,
) -> None:
    create_ledger_with_old_schema(home, 6)
    ledger = open_test_ledger(home)
    assert_ledger_intact(ledger)
    assert [serial for serial, _ in list_revoked(ledger, NOW, "outgrown")] == ["02"]
    states = {held.serial: held.state for held in ledger.list_member_certificates("a2", 9)}
    assert states == {"03": "active", "02": "revoked"}


def test_upgrade_from_version_8_prunes_expired_certificates_but_keeps_journal(home: Path) -> None:
    """The upgrade prunes expired certificates, except those that a member could roll back to.

    Member a2 still serves an old certificate, so it keeps all of them.
    """
    path = create_ledger_with_old_schema(home, 8)
    before = read_table_rows(path, "journal", "certificates")
    assert len(before["certificates"]) == 12
    ledger = open_test_ledger(home)
    assert_ledger_intact(ledger)
    held = {
        member_id: [row.serial for row in ledger.list_member_certificates(member_id, 99)]
        for member_id in ("a1", "a2")
    }
    assert held == {"a1": ["06", "05", "01"], "a2": ["16", "15", "14", "13", "12", "11"]}
    ledger.close()
    assert read_table_rows(path, "journal") == {"journal": before["journal"]}

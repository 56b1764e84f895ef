"""Create ledgers with older schema versions from SQL dumps, and inspect them after upgrade."""

import sqlite3
from pathlib import Path

from broker.server.ledger import schema
from broker.server.ledger.ledger import Ledger
from tests.support.ledger.fact_builders import certificate_issued, member_joined, mesh_created
from tests.support.ledger.ledger_helpers import open_test_ledger, write

DUMPS = Path(__file__).with_name("older")
CURRENT_VERSION = len(schema.MIGRATIONS)
OLD_VERSIONS = tuple(range(1, CURRENT_VERSION))


def create_ledger_with_old_schema(home: Path, version: int) -> Path:
    """Create a ledger with schema `version` in `home` and return its path.

    Version 4 was never released. It is built from the current schema by dropping the notification
    tables.
    """
    path = home / "ledger.db"
    dump = DUMPS / f"ledger_{version}.sql"
    if dump.exists():
        connection = sqlite3.connect(path, isolation_level=None)
        connection.executescript(dump.read_text(encoding="utf-8"))
    else:
        assert version == 4, f"missing dump for version {version}; create it with that release"
        ledger = open_test_ledger(home)
        write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))
        ledger.close()
        connection = sqlite3.connect(path, isolation_level=None)
        connection.executescript("DROP TABLE troubles; DROP TABLE notices;")
        connection.execute(f"PRAGMA user_version = {version}")
    connection.execute("PRAGMA journal_mode = WAL")
    connection.close()
    path.chmod(0o600)
    return path


def read_schema_version(path: Path) -> int:
    """Return the schema version of a closed ledger."""
    connection = sqlite3.connect(path)
    try:
        return schema.read_schema_version(connection)
    finally:
        connection.close()


def read_table_rows(path: Path, *tables: str) -> dict[str, list[tuple[object, ...]]]:
    """Return all rows of `tables`, or of every table if none are given."""
    connection = sqlite3.connect(path)
    try:
        named = connection.execute(
            "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'"
        )
        wanted = tables or tuple(name for (name,) in named)
        return {
            table: connection.execute(f"SELECT * FROM {table} ORDER BY 1, 2").fetchall()  # noqa: S608 (table names come from the test)
            for table in wanted
        }
    finally:
        connection.close()


def assert_ledger_intact(ledger: Ledger) -> None:
    """Assert that the hash chain verifies and that the derived tables match the journal."""
    assert ledger.verify_chain()[2] is None
    assert ledger.find_corrupt_derived_tables() == ()

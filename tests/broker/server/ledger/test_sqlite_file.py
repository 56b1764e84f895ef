"""Creating, opening and migrating the SQLite file. A damaged file is never treated as new."""

import sqlite3
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from broker.common.errors import LedgerDamagedError, MeshError, StorageError
from broker.server.ledger import schema
from tests.support.ledger.fact_builders import certificate_issued, member_joined, mesh_created
from tests.support.ledger.ledger_helpers import open_test_ledger, tamper_with_ledger_file, write

PAGE_BYTES = 4096
STEPS_MAX = 1_000_000


def _create_filled_ledger(home: Path) -> Path:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), *(member_joined(f"h{n}", f"{n:02x}") for n in range(200)))
    write(ledger, *(certificate_issued(f"{n:02x}", f"aa{n:02x}") for n in range(200)))
    ledger.close()
    return home / "ledger.db"


def _get_permission_bits(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_new_ledger_files_have_mode_0600(home: Path) -> None:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created())
    assert {_get_permission_bits(path) for path in home.iterdir()} == {0o600}
    assert {path.name for path in home.iterdir()} == {"ledger.db", "ledger.db-wal", "ledger.db-shm"}
    ledger.close()


def test_durability_and_integrity_pragmas_are_enabled(home: Path) -> None:
    """WAL mode is durable only with synchronous=FULL (2)."""
    ledger = open_test_ledger(home)
    execute = ledger._connection.execute
    assert execute("PRAGMA journal_mode").fetchone() == ("wal",)
    assert execute("PRAGMA synchronous").fetchone() == (2,)
    assert execute("PRAGMA foreign_keys").fetchone() == (1,)
    tables = execute("SELECT name, strict FROM pragma_table_list WHERE schema = 'main'").fetchall()
    assert all(strict for name, strict in tables if not name.startswith("sqlite_"))
    ledger.close()


def test_empty_ledger_starts_at_term_one_and_sequence_zero(home: Path) -> None:
    ledger = open_test_ledger(home)
    assert (ledger.term, ledger.head.sequence, ledger.head.hash) == (1, 0, "00" * 32)
    assert (ledger.mesh(), ledger.member_count(), ledger.get_last_bundle_change_sequence()) == (
        None,
        0,
        0,
    )
    assert (
        ledger.get_earliest_renewal_time_after(0),
        ledger.find_member_with_earliest_expiry(),
    ) == (
        None,
        None,
    )
    assert ledger.verify_chain() == (0, "00" * 32, None, "")
    ledger.close()


def test_leftover_file_from_interrupted_creation_is_replaced(home: Path) -> None:
    (home / "ledger.db.new").write_bytes(b"half")
    open_test_ledger(home).close()
    assert not (home / "ledger.db.new").exists()


@pytest.mark.parametrize("content", [b"", b"garbage" * 1000, b"SQLite format 3\x00" + bytes(4080)])
def test_non_ledger_file_is_reported_as_damaged_and_left_unchanged(
    home: Path, content: bytes
) -> None:
    """Even an empty file is reported as a damaged ledger instead of being initialized."""
    path = home / "ledger.db"
    path.write_bytes(content)
    with pytest.raises(LedgerDamagedError, match=r"ledger\.db"):
        open_test_ledger(home)
    assert path.read_bytes() == content


def test_database_of_another_program_is_rejected(home: Path) -> None:
    connection = sqlite3.connect(home / "ledger.db")
    connection.execute("CREATE TABLE cookies (jar TEXT)")
    connection.execute("PRAGMA user_version = 1")
    connection.close()
    with pytest.raises(LedgerDamagedError, match="not a ledger"):
        open_test_ledger(home)


def test_directory_at_ledger_path_is_reported_as_damaged(home: Path) -> None:
    (home / "ledger.db").mkdir()
    with pytest.raises(LedgerDamagedError):
        open_test_ledger(home)


def test_missing_file_with_existing_wal_is_not_recreated(home: Path) -> None:
    """An empty replacement would lose every revocation."""
    (home / "ledger.db-wal").write_bytes(b"frames")
    with pytest.raises(LedgerDamagedError, match="is missing"):
        open_test_ledger(home)
    assert not (home / "ledger.db").exists()


def test_missing_directory_raises_storage_error(home: Path) -> None:
    with pytest.raises(StorageError, match="cannot create"):
        open_test_ledger(home / "nowhere")


def test_truncated_file_is_reported_as_damaged(home: Path) -> None:
    """Simulates a write whose second half never reached the disk."""
    path = _create_filled_ledger(home)
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    with pytest.raises(LedgerDamagedError):
        open_test_ledger(home)


@pytest.mark.parametrize("page", [0, 1, 3, 7, 12])
def test_overwritten_page_is_reported_as_damaged(home: Path, page: int) -> None:
    """Corruption is detected in any of the pages."""
    path = _create_filled_ledger(home)
    content = bytearray(path.read_bytes())
    content[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = b"\xa5" * PAGE_BYTES
    path.write_bytes(content)
    with pytest.raises(LedgerDamagedError):
        open_test_ledger(home)


@pytest.mark.long
def test_open_interrupted_at_any_point_closes_the_file(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(open_test_ledger(home), mesh_created(), member_joined("web1", "a1"))
    steps = STEPS_MAX - _open_with_step_limit(STEPS_MAX, home, monkeypatch)
    for number in (*range(0, steps, steps // 20), *range(steps - 20, steps)):
        before = _count_open_descriptors(home)
        with pytest.raises((MeshError, sqlite3.Error)) as caught:
            _open_with_step_limit(number, home, monkeypatch)
        assert _count_open_descriptors(home) == before, (number, caught.value)


def _open_with_step_limit(steps: int, home: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Open a ledger, interrupting it after `steps` SQLite VM steps. Return the unused steps."""
    left = [steps]
    real: Callable[..., sqlite3.Connection] = sqlite3.connect

    def is_exhausted() -> bool:
        left[0] -= 1
        return left[0] < 0

    def connect(*args: Any, **options: Any) -> sqlite3.Connection:
        connection = real(*args, **options)
        connection.set_progress_handler(is_exhausted, 1)
        return connection

    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", connect)
        ledger = open_test_ledger(home)
    unused = left[0]
    ledger.close()
    return unused


def _count_open_descriptors(home: Path) -> int:
    """Return the number of descriptors that this process has open on the ledger file."""
    links = [path.readlink() for path in Path("/proc/self/fd").iterdir() if path.is_symlink()]
    return links.count(home / "ledger.db")


def test_ledger_from_newer_release_is_rejected_and_left_unchanged(home: Path) -> None:
    """After a downgrade, the unknown tables must not be touched."""
    path = _create_filled_ledger(home)
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    before = path.read_bytes()
    with pytest.raises(LedgerDamagedError, match="written by a newer release") as caught:
        open_test_ledger(home)
    assert "99" in caught.value.detail
    assert path.read_bytes() == before


def test_ledger_without_stored_term_is_reported_as_damaged(home: Path) -> None:
    _create_filled_ledger(home)
    tamper_with_ledger_file(home, "DELETE FROM local WHERE key = 'ledger.term'")
    with pytest.raises(LedgerDamagedError, match="term is missing"):
        open_test_ledger(home)


def test_migrations_run_once_in_order_and_preserve_data(home: Path) -> None:
    connection = sqlite3.connect(_create_filled_ledger(home), isolation_level=None)
    plan = (
        *schema.MIGRATIONS,
        ("CREATE TABLE policy (rule TEXT NOT NULL) STRICT", "INSERT INTO policy VALUES ('a')"),
        ("ALTER TABLE policy ADD COLUMN note TEXT NOT NULL DEFAULT ''",),
    )
    known = len(schema.MIGRATIONS)
    assert schema.migrate(connection, plan) == (known, known + 2)
    assert connection.execute("SELECT * FROM policy").fetchall() == [("a", "")]
    assert connection.execute("SELECT count(*) FROM journal").fetchone() == (401,)
    assert schema.migrate(connection, plan) == (known + 2, known + 2)
    connection.close()


def test_failed_migration_is_rolled_back(home: Path) -> None:
    connection = sqlite3.connect(_create_filled_ledger(home), isolation_level=None)
    known = len(schema.MIGRATIONS)
    plan = (
        *schema.MIGRATIONS,
        ("CREATE TABLE policy (rule TEXT)", "INSERT INTO nowhere VALUES (1)"),
    )
    with pytest.raises(sqlite3.OperationalError):
        schema.migrate(connection, plan)
    assert schema.read_schema_version(connection) == known
    assert not connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'policy'").fetchall()
    connection.close()


def test_migrate_rejects_a_schema_version_newer_than_its_last_migration(home: Path) -> None:
    connection = sqlite3.connect(_create_filled_ledger(home), isolation_level=None)
    with pytest.raises(ValueError, match="known=0"):
        schema.migrate(connection, ())
    connection.close()

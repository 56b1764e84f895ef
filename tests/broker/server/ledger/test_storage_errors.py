"""A disk error rolls back the entire transaction, and writes resume once the disk recovers."""

import os
import resource
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker.common.errors import LedgerDamagedError, StorageError
from broker.common.units import UnixSeconds
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections import projection
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.ledger.fact_builders import (
    NOW,
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, write

REQUEST = bytes(16)


def _open_seeded_ledger(home: Path) -> Ledger:
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))
    return ledger


def _append_until_error(ledger: Ledger) -> None:
    for number in range(16, 5000):
        fact = certificate_renewed("a1", f"{number:04x}", "01")
        ledger.append(fact, actor="test", now=NOW)


def _forbid_database_growth(ledger: Ledger) -> None:
    (pages,) = ledger._connection.execute("PRAGMA page_count").fetchone()
    ledger._connection.execute(f"PRAGMA max_page_count = {pages}")


def _allow_database_growth(ledger: Ledger) -> None:
    ledger._connection.execute("PRAGMA max_page_count = 1000000")


@contextmanager
def _file_size_limit(size: int) -> Iterator[None]:
    """Limit the file size to `size` bytes, which causes a real I/O error at commit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_full_disk_rolls_back_entire_transaction(home: Path) -> None:
    ledger = _open_seeded_ledger(home)
    head, tables = ledger.head, projection.dump_derived_tables(ledger._connection)
    _forbid_database_growth(ledger)
    ledger.begin()
    with pytest.raises(StorageError) as caught:
        _append_until_error(ledger)
    assert str(home / "ledger.db") in caught.value.detail
    assert caught.value.hint
    assert ledger.head == head
    assert projection.dump_derived_tables(ledger._connection) == tables
    ledger.rollback()
    _allow_database_growth(ledger)
    write(ledger, certificate_renewed("a1", "02", "01"))
    assert ledger.head.sequence == head.sequence + 1
    ledger.close()
    open_test_ledger(home).close()


def test_failed_transaction_rejects_writes_until_rolled_back(home: Path) -> None:
    """After a write fails, later writes must not be committed without the earlier ones."""
    ledger = _open_seeded_ledger(home)
    _forbid_database_growth(ledger)
    ledger.begin()
    with pytest.raises(StorageError):
        _append_until_error(ledger)
    _allow_database_growth(ledger)
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_TRANSACTION_FAILED)):
        ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_TRANSACTION_FAILED)):
        ledger.store_reply(REQUEST, b"reply", NOW)
    with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_TRANSACTION_FAILED)):
        ledger.commit()
    ledger.begin()
    ledger.commit()
    assert ledger.head.sequence == 3
    ledger.close()


def test_reads_succeed_while_disk_is_full(home: Path) -> None:
    """Revocation checks must not depend on free disk space."""
    ledger = _open_seeded_ledger(home)
    _forbid_database_growth(ledger)
    ledger.begin()
    with pytest.raises(StorageError):
        _append_until_error(ledger)
    member = ledger.member_by_host("web1")
    assert member is not None
    assert member.current_serial == "01"
    ledger.close()


def test_commit_error_rolls_back_and_reconnects_before_next_write(home: Path) -> None:
    """A SQLite connection cannot be trusted after a failed write or fsync."""
    ledger = _open_seeded_ledger(home)
    head, before = ledger.head, ledger._connection
    ledger.begin()
    ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    ledger.store_reply(REQUEST, b"reply", NOW)
    with _file_size_limit(1), pytest.raises(StorageError, match=r"ledger\.db"):
        ledger.commit()
    assert (ledger.head, ledger.stored_reply(REQUEST)) == (head, None)
    assert ledger._connection is before
    write(ledger, certificate_renewed("a1", "03", "01"))
    assert ledger._connection is not before
    assert ledger.head.sequence == head.sequence + 1
    ledger.close()
    again = open_test_ledger(home)
    assert again.certificate("02") is None
    assert again.certificate("03") is not None
    again.close()


def test_begin_fails_while_disk_errors_persist(home: Path) -> None:
    """No write may succeed until a new database connection has been opened."""
    ledger = _open_seeded_ledger(home)
    ledger.begin()
    ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    with _file_size_limit(1):
        with pytest.raises(StorageError):
            ledger.commit()
        for _ in range(3):
            with pytest.raises(StorageError):
                ledger.begin()
            with pytest.raises(StorageError):
                ledger.set_local_value("lease", b"7")
    write(ledger, certificate_renewed("a1", "02", "01"))
    ledger.close()
    open_test_ledger(home).close()


def test_wal_is_truncated_after_commit_error(home: Path) -> None:
    """WAL frames of the failed commit must not be replayed after a crash."""
    ledger = _open_seeded_ledger(home)
    ledger.begin()
    ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=NOW)
    with _file_size_limit(1), pytest.raises(StorageError):
        ledger.commit()
    ledger.begin()
    assert (home / "ledger.db-wal").stat().st_size == 0
    ledger.close()


def test_reconnect_rejects_database_replaced_by_older_copy(home: Path) -> None:
    ledger = _open_seeded_ledger(home)
    ledger._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    shutil.copy(home / "ledger.db", home / "old.db")
    write(ledger, certificate_renewed("a1", "02", "01"))
    ledger.begin()
    ledger.append(certificate_renewed("a1", "03", "02"), actor="test", now=NOW)
    with _file_size_limit(1), pytest.raises(StorageError):
        ledger.commit()
    for name in ("ledger.db-wal", "ledger.db-shm"):
        (home / name).unlink()
    (home / "old.db").rename(home / "ledger.db")
    with pytest.raises(LedgerDamagedError, match=r"at row 3, .* at row 4"):
        ledger.begin()
    ledger.close()


@pytest.mark.long
def test_database_locked_by_another_writer_raises_storage_error(home: Path) -> None:
    ledger = _open_seeded_ledger(home)
    intruder = sqlite3.connect(home / "ledger.db", isolation_level=None)
    intruder.execute("BEGIN IMMEDIATE")
    with pytest.raises(StorageError, match="locked"):
        ledger.begin()
    intruder.execute("ROLLBACK")
    intruder.close()
    write(ledger, certificate_renewed("a1", "02", "01"))
    ledger.close()


_FULL_DISK_SCRIPT = """
import sys
from pathlib import Path
from broker.common.errors import StorageError
from tests.support.ledger.fact_builders import NOW, certificate_issued, certificate_renewed
from tests.support.ledger.fact_builders import member_joined, mesh_created
from tests.support.ledger.ledger_helpers import open_test_ledger, write

home = Path(sys.argv[1])
ledger = open_test_ledger(home)
write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))
ballast = home / "ballast"
try:
    with ballast.open("wb", buffering=0) as filling:
        while True:
            filling.write(bytes(4096))
except OSError:
    pass
good, refused = ledger.head.sequence, 0
for number in range(16, 200):
    ledger.begin()
    try:
        ledger.append(certificate_renewed("a1", f"{number:04x}", "01"), actor="test", now=NOW)
        ledger.commit()
        good = ledger.head.sequence
    except StorageError:
        refused += 1
    ledger.rollback()
    assert ledger.head.sequence == good, "partial transaction"
    assert ledger.member_by_host("web1") is not None
assert refused, "the disk never filled"
ballast.unlink()
write(ledger, certificate_renewed("a1", "02", "01"))
ledger.close()
again = open_test_ledger(home)
assert again.head.sequence == good + 1
print("survived")
"""


@pytest.mark.long
def test_writes_fail_on_full_tmpfs_and_resume_when_space_is_freed(home: Path) -> None:
    """Uses real ENOSPC errors from a tmpfs in a private mount namespace."""
    mounted = f'mount -t tmpfs -o size=1m none {home} && exec "$@"'
    isolated = ("unshare", "--user", "--map-root-user", "--mount", "sh", "-c", mounted, "sh")
    if (
        shutil.which("unshare") is None
        or subprocess.run((*isolated, "true"), check=False).returncode
    ):
        pytest.skip("mount namespaces are not available")
    done = subprocess.run(
        (*isolated, sys.executable, "-c", _FULL_DISK_SCRIPT, str(home)),
        capture_output=True,
        text=True,
        check=False,
        cwd=Path(__file__).parents[4],
        env={**os.environ, "PYTHONPATH": "."},
    )
    assert done.stdout.strip() == "survived", done.stderr


def test_out_of_range_timestamp_fails_entire_transaction(home: Path) -> None:
    ledger = _open_seeded_ledger(home)
    ledger.begin()
    with pytest.raises(ValueError, match="too large"):
        ledger.append(certificate_renewed("a1", "02", "01"), actor="test", now=UnixSeconds(2**63))
    with pytest.raises(StorageError):
        ledger.commit()
    ledger.rollback()
    assert ledger.head.sequence == 3
    ledger.close()
    open_test_ledger(home).close()

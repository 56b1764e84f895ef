"""A SQLite connection that keeps failing reads is replaced on the next read."""

import sqlite3
from pathlib import Path
from typing import Any, override

import pytest

from broker.common.errors import StorageError
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.sqlite import file
from broker.server.ledger.sqlite.backend import SQLiteBackend
from tests.support.ledger.fact_builders import (
    certificate_issued,
    certificate_renewed,
    member_joined,
    mesh_created,
)
from tests.support.ledger.ledger_helpers import open_test_ledger, write


class _FailingConnection(sqlite3.Connection):
    """A connection that always fails, as SQLite's pager does until all pages are released."""

    @override
    def execute(self, *_given: Any) -> sqlite3.Cursor:
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR
        raise error


def _get_sqlite_backend(ledger: Ledger) -> SQLiteBackend:
    assert isinstance(ledger._backend, SQLiteBackend)
    return ledger._backend


def test_read_after_io_error_reopens_connection(home: Path) -> None:
    """Every write starts with a read, so reads must be able to trigger the reopen."""
    ledger = open_test_ledger(home)
    write(ledger, mesh_created(), member_joined("web1", "a1"), certificate_issued("a1", "01"))
    ledger._connection.close()
    _get_sqlite_backend(ledger).connection = sqlite3.connect(":memory:", factory=_FailingConnection)
    with pytest.raises(StorageError):
        ledger.member_by_host("web1")
    assert ledger.member_by_host("web1") is not None
    write(ledger, certificate_renewed("a1", "02", "01"))
    ledger.close()


def test_corruption_is_reported_only_if_a_new_connection_confirms_it(home: Path) -> None:
    """After an I/O error, a connection may report an intact file as malformed."""
    ledger = open_test_ledger(home)
    backend = _get_sqlite_backend(ledger)
    backend._suspect = True
    error = sqlite3.DatabaseError("database disk image is malformed")
    error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
    assert isinstance(backend.translate_error(error), StorageError)
    assert not isinstance(backend.translate_error(error, fresh=True), StorageError)
    assert file.get_sqlite_primary_result_code(error) == sqlite3.SQLITE_CORRUPT
    ledger.close()

"""Rows are read by column name."""

import sqlite3
from contextlib import closing
from typing import NamedTuple

import pytest

from broker.common.errors import ConflictError
from broker.server.engine.node.ledger_factory import read_local_ledger
from broker.server.ledger import columns
from tests.support.ledger.old_schema_versions import create_ledger_with_old_schema


class Device(NamedTuple):
    label: str
    names: tuple[str, ...]
    is_active: bool = False


def read(statement):
    with closing(sqlite3.connect(":memory:")) as db:
        [row] = columns.fetch_all(db.execute(statement))
    return columns.to_row(Device, row)


def test_order_of_columns_does_not_matter():
    device = read("""SELECT 1 AS is_active, 7 AS unused, '["a"]' AS names, 'cam' AS label""")
    assert device == Device("cam", ("a",), is_active=True)
    assert device.is_active is True


def test_forgotten_column_fails_although_its_field_has_a_default():
    with pytest.raises(KeyError, match="is_active"):
        read("SELECT 'cam' AS label, '[]' AS names")


def test_ledger_that_lacks_the_newer_tables_is_read_only_on_request(settings, paths):
    create_ledger_with_old_schema(paths.ledger.parent, 13)
    with pytest.raises(ConflictError) as refusal, read_local_ledger(settings, paths):
        pass
    assert "certmesh restart" in refusal.value.hint
    with read_local_ledger(settings, paths, any_version=True) as db:
        assert db.execute("SELECT count(*) FROM mesh").fetchone() == (1,)

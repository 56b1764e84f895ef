"""Copy the tables of a new ledger from a template, which is much faster than creating them."""

import functools
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from unittest import mock

from broker.server.ledger import schema

_migrate = schema.migrate


@contextmanager
def copying_schema() -> Iterator[None]:
    """Use the template for ledgers that are created in the block. Each still gets its own ID."""
    with mock.patch.object(schema, "migrate", _copy_or_migrate):
        yield


def _copy_or_migrate(connection: sqlite3.Connection) -> tuple[int, int]:
    if schema.read_schema_version(connection):
        return _migrate(connection)
    with closing(sqlite3.connect(":memory:")) as template:
        template.deserialize(_build_template())
        template.backup(connection)
    return 0, schema.read_schema_version(connection)


@functools.cache
def _build_template() -> bytes:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID:d}")
        _migrate(connection)
        return connection.serialize()

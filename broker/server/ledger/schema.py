"""The ledger's schema and migrations.

There are three kinds of tables: the append-only journal and its head; projections, which can be
rebuilt from the journal at any time; and node-local state (incarnation, term, stored replies,
presence and notifications).

`MIGRATIONS[n]` upgrades `user_version` n to n + 1, and all pending migrations run in one
transaction. Never edit a released migration; append a new one. Migrations do not define
projections. To change one, edit `tables` and append a migration that ends with
`_rebuild_derived_tables`.
"""

import sqlite3
from collections.abc import Callable, Sequence

from broker.common.errors import MeshError
from broker.server.ledger.backend import Connection
from broker.server.ledger.projections.projection import replay_journal
from broker.server.ledger.tables import PROJECTIONS, drop_derived_tables, recreate_derived_tables

__all__ = [
    "PROJECTIONS",
    "drop_derived_tables",
    "migrate",
    "read_schema_version",
    "run_migration_steps",
]

APPLICATION_ID = 0x434D4C47
"""Stored in the SQLite header to distinguish a ledger from other databases."""

Step = str | Callable[[Connection], None]
Migration = tuple[Step, ...]

_JOURNAL: Migration = (
    """CREATE TABLE journal (
        sequence INTEGER PRIMARY KEY CHECK (sequence > 0),
        term INTEGER NOT NULL,
        at INTEGER NOT NULL,
        node TEXT NOT NULL,
        incarnation TEXT NOT NULL,
        actor TEXT NOT NULL,
        event TEXT NOT NULL,
        payload BLOB NOT NULL,
        previous_hash BLOB NOT NULL,
        hash BLOB NOT NULL
    ) STRICT""",
    """CREATE TRIGGER journal_is_append_only BEFORE UPDATE ON journal
        BEGIN SELECT RAISE(ABORT, 'the journal is append-only'); END""",
    """CREATE TRIGGER journal_keeps_its_rows BEFORE DELETE ON journal
        BEGIN SELECT RAISE(ABORT, 'the journal is append-only'); END""",
    """CREATE TABLE head (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        term INTEGER NOT NULL,
        sequence INTEGER NOT NULL,
        hash BLOB NOT NULL
    ) STRICT""",
)

_LOCAL: Migration = (
    "CREATE TABLE local (key TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT, WITHOUT ROWID",
    """CREATE TABLE requests (
        request_id BLOB PRIMARY KEY,
        at INTEGER NOT NULL,
        reply BLOB NOT NULL
    ) STRICT""",
    "CREATE INDEX requests_by_age ON requests (at)",
    "CREATE TABLE presence (member_id TEXT PRIMARY KEY, body BLOB NOT NULL) STRICT, WITHOUT ROWID",
)

_ARCHIVE: Migration = (
    """CREATE TABLE archive (
        hash BLOB PRIMARY KEY,
        sequence INTEGER NOT NULL,
        term INTEGER NOT NULL,
        at INTEGER NOT NULL,
        node TEXT NOT NULL,
        incarnation TEXT NOT NULL,
        actor TEXT NOT NULL,
        event TEXT NOT NULL,
        payload BLOB NOT NULL,
        archived_at INTEGER NOT NULL,
        adopted INTEGER NOT NULL DEFAULT 0
    ) STRICT""",
)

_NOTICES: Migration = (
    """CREATE TABLE IF NOT EXISTS troubles (
        event TEXT NOT NULL,
        about TEXT NOT NULL,
        host TEXT NOT NULL,
        at INTEGER NOT NULL,
        step INTEGER NOT NULL,
        mark TEXT NOT NULL,
        detail TEXT NOT NULL,
        told INTEGER NOT NULL,
        PRIMARY KEY (about, event)
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX IF NOT EXISTS troubles_by_kind ON troubles (event, told, at)",
    """CREATE TABLE IF NOT EXISTS notices (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        notice_id TEXT NOT NULL UNIQUE,
        body BLOB NOT NULL,
        state TEXT NOT NULL CHECK (state IN ('waiting', 'sent', 'dropped')),
        attempts INTEGER NOT NULL,
        tries BLOB NOT NULL
    ) STRICT""",
    "CREATE INDEX IF NOT EXISTS notices_waiting ON notices (number) WHERE state = 'waiting'",
)


def _rebuild_derived_tables(connection: Connection) -> None:
    recreate_derived_tables(connection)
    try:
        replay_journal(connection, connection)
    except MeshError as error:
        # The hash chain is verified only after migration, so a row may be corrupt.
        raise connection.DatabaseError(f"a journal row cannot be decoded: {error}") from error


MIGRATIONS: tuple[Migration, ...] = (
    (*_JOURNAL, *_LOCAL),
    (*_ARCHIVE, _rebuild_derived_tables),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    _NOTICES,
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
    (_rebuild_derived_tables,),
)


def read_schema_version(connection: sqlite3.Connection) -> int:
    """Return the file's schema version, or 0 if it has no ledger tables."""
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    return int(version)


def migrate(
    connection: sqlite3.Connection, migrations: Sequence[Migration] = MIGRATIONS
) -> tuple[int, int]:
    """Atomically upgrade the schema, and return the versions before and after.

    Raises:
        ValueError: The file is newer than `migrations`. Callers must check this first.
    """
    before = read_schema_version(connection)
    newest = len(migrations)
    if before > newest:
        raise ValueError(f"user_version={before} known={newest}")
    if before == newest:
        return before, newest
    connection.execute("BEGIN IMMEDIATE")
    try:
        run_migration_steps(connection, _flatten_migrations(migrations[before:]))
        # PRAGMA does not accept parameters, and `newest` is a trusted integer.
        connection.execute(f"PRAGMA user_version = {newest:d}")
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
    return before, newest


def _flatten_migrations(migrations: Sequence[Migration]) -> list[Step]:
    """Flatten the migrations into steps, keeping only the last projection rebuild."""
    steps = [step for migration in migrations for step in migration]
    rebuilds = [index for index, step in enumerate(steps) if step is _rebuild_derived_tables]
    return [step for index, step in enumerate(steps) if index not in rebuilds[:-1]]


def run_migration_steps(connection: Connection, steps: Sequence[Step]) -> None:
    """Run the steps one at a time in the caller's transaction; `executescript` would commit."""
    for step in steps:
        if isinstance(step, str):
            connection.execute(step)
        else:
            step(connection)

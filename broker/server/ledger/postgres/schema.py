"""Create and migrate the PostgreSQL schemas: one shared, and one per node.

The SQLite migrations are reused and run in one transaction. An advisory lock serializes nodes that
start at the same time.
"""

from broker.common.errors import ConflictError, LedgerDamagedError
from broker.common.sentences import Command
from broker.server.ledger.local.incarnation import (
    FIRST_TERM,
    init_journal_head,
    init_ledger_copy_id_and_term,
)
from broker.server.ledger.postgres import dialect
from broker.server.ledger.postgres import leadership as lease
from broker.server.ledger.postgres.session import PostgresSession
from broker.server.ledger.schema import MIGRATIONS
from broker.server.ledger.tables import recreate_derived_tables

SCHEMA_VERSION = len(MIGRATIONS)
_MIGRATION_LOCK = 0x434D4C47
"""Advisory lock key: ASCII `CMLG`."""
_SET_TIMEOUTS = "SET lock_timeout = '4s'; SET idle_in_transaction_session_timeout = '10s'"
"""A node that stalls in a transaction is disconnected, which unlocks the lease row."""
_CREATE_RELEASE_TABLE = "CREATE TABLE release (number INTEGER PRIMARY KEY) STRICT"
_ADVANCE_OUTBOX_SEQUENCE = """SELECT setval('notices_number_seq', max(number)) FROM notices
    HAVING max(number) >= (SELECT last_value + CAST(is_called AS INT) FROM notices_number_seq)"""
"""Rows that are copied from a file keep their numbers, which does not advance the sequence."""


SUPPORTED_ENCODINGS = frozenset({"UTF8", "SQL_ASCII", ""})
"""Encodings that can store any name. SQL_ASCII stores the client's UTF-8 bytes unchanged."""


def create_or_migrate_schemas(session: PostgresSession, node_id: str) -> None:
    """Set the session's search path for a node, creating or migrating the schemas as needed.

    Raises:
        LedgerDamagedError: The schema is from a newer release.
        ConflictError: The schema needs an upgrade, but an older release holds the lease.
    """
    schema = f"{dialect.SHARED_SCHEMA}_{node_id}"
    session.execute_script(
        f'SET search_path = "{schema}", {dialect.SHARED_SCHEMA}; {_SET_TIMEOUTS}'
    )
    session.execute_script("BEGIN")
    session.execute("SELECT pg_advisory_xact_lock(?)", (_MIGRATION_LOCK,))
    _create_or_migrate_shared_schema(session, node_id)
    _create_or_migrate_node_schema(session, schema)
    session.execute_script(_ADVANCE_OUTBOX_SEQUENCE)
    session.commit()


def _create_or_migrate_shared_schema(session: PostgresSession, node_id: str) -> None:
    if not _table_exists(session, f"{dialect.SHARED_SCHEMA}.lease"):
        if session.encoding not in SUPPORTED_ENCODINGS:
            raise ConflictError(
                f"{session.server_display_name} uses the encoding {session.encoding}, which "
                "cannot store all "
                "names; no tables were created",
                hint="run `createdb --owner certmesh --encoding UTF8 --locale C "
                "--template template0 NAME` and set broker.database to that "
                "database",
            )
        session.execute_script(f"CREATE SCHEMA IF NOT EXISTS {dialect.SHARED_SCHEMA}")
        for statement in (*dialect.FUNCTIONS, lease.TABLE):
            session.execute(statement)
        _migrate(session, 0, shared=True)
        recreate_derived_tables(session)
        init_journal_head(session)
        insert_lease = "INSERT INTO lease VALUES (1, '', '', ?, clock_timestamp(), '', ?)"
        session.execute(insert_lease, (FIRST_TERM, SCHEMA_VERSION))
        return
    select_lease = (
        "SELECT release, host, holder NOT IN (?, '') AND ends_at > clock_timestamp() FROM lease"
    )
    release, host, has_other_leader = session.execute(select_lease, (node_id,)).fetchone()
    if release > SCHEMA_VERSION:
        raise LedgerDamagedError(
            f"{session.server_display_name} was upgraded by a newer release (schema version "
            f"{release}; this "
            f"release supports {SCHEMA_VERSION}); nothing was changed",
            hint="upgrade this node to the same release",
        )
    if release < SCHEMA_VERSION:
        if has_other_leader:
            raise ConflictError(
                f"the primary {host} runs an older release, which would stop working after a "
                "schema upgrade",
                hint=t"upgrade {host} first, or make it step down: "
                t"{Command('certmesh standby step-down')}",
            )
        _migrate(session, release, shared=True)
        session.execute("UPDATE lease SET release = ?", (SCHEMA_VERSION,))


def _create_or_migrate_node_schema(session: PostgresSession, schema: str) -> None:
    if not _table_exists(session, f'"{schema}".local'):
        session.execute_script(f'CREATE SCHEMA "{schema}"')
        session.execute(_CREATE_RELEASE_TABLE)
        _migrate(session, 0, shared=False)
        (term,) = session.execute("SELECT term FROM lease").fetchone()
        init_ledger_copy_id_and_term(session, term)
    else:
        (release,) = session.execute("SELECT max(number) FROM release").fetchone()
        _migrate(session, release, shared=False)
    session.execute("INSERT INTO release VALUES (?) ON CONFLICT DO NOTHING", (SCHEMA_VERSION,))


def _migrate(session: PostgresSession, version: int, *, shared: bool) -> None:
    """Run the migration steps for the shared or the local schema.

    Callable steps rebuild projections and are skipped for a new schema, whose caller creates them
    once.
    """
    for migration in MIGRATIONS[version:]:
        for step in migration:
            if not isinstance(step, str):
                if shared and version:
                    step(session)
            elif (
                dialect.get_table_targeted_by_migration(step) in dialect.LOCAL_TABLES
            ) is not shared:
                session.execute(step)


def _table_exists(session: PostgresSession, table: str) -> bool:
    (exists,) = session.execute("SELECT to_regclass(?) IS NOT NULL", (table,)).fetchone()
    return bool(exists)

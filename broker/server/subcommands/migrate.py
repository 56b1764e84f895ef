"""`python -m broker migrate SETTINGS`: copy a stopped node's ledger to another backend.

The settings determine which ledger is active, and the CLI changes them last. If this process is
interrupted, the destination has either nothing or a complete, verified copy, and it is safe to run
again in both cases. The source's rows are not modified.
"""

import sys
from contextlib import closing

import msgspec
from msgspec.structs import replace

from broker.common import path_checks
from broker.common.errors import ConflictError, LedgerDamagedError, NoMeshError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.server.engine.core.lock import hold_broker_lock
from broker.server.engine.node.ledger_factory import open_postgres_backend
from broker.server.engine.node.membership import read_membership
from broker.server.ledger.backend import Connection
from broker.server.ledger.copying import (
    CopySummary,
    copy_ledger_to_postgres,
    copy_ledger_to_sqlite_file,
    verify_copy,
)
from broker.server.ledger.journal.chain import read_head
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.sqlite.backend import SQLiteBackend
from broker.server.ledger.sqlite.file import connect
from broker.server.subcommands.json_command import run_json_command
from broker.wire.authority.cross_sign_and_migrate import (
    LedgerMigrationParams,
    LedgerMigrationResult,
)


def run_migrate_ledger_command(settings: Settings, paths: Paths) -> int:
    """Read `LedgerMigrationParams` from stdin, copy and verify the ledger, and print the result."""

    def run() -> LedgerMigrationResult:
        params = msgspec.json.decode(sys.stdin.buffer.read(), type=LedgerMigrationParams)
        if params.only_look:
            return dry_run_ledger_migration(settings, paths, params)
        with hold_broker_lock(paths.lock):
            return migrate_ledger_to_other_backend(settings, paths, params)

    return run_json_command(run)


def migrate_ledger_to_other_backend(
    settings: Settings, paths: Paths, params: LedgerMigrationParams
) -> LedgerMigrationResult:
    """Copy this node's ledger from a file to a database server, or the reverse.

    Raises:
        NoMeshError: This node is not in a mesh.
        ConflictError: The ledger is already there, the destination holds other data, or another
            node is the primary.
        LedgerDamagedError: The ledger or its copy failed verification; nothing was changed.
        StorageError: The source or the destination is unavailable.
    """
    host, new_settings = _plan_migration(settings, paths, params)
    copied = (
        _copy_to_database_server(new_settings, paths, host)
        if params.database
        else _migrate_ledger_to_sqlite_file(settings, paths, host)
    )
    return LedgerMigrationResult(copied.rows, copied.head_hash, copied.tables)


def dry_run_ledger_migration(
    settings: Settings, paths: Paths, params: LedgerMigrationParams
) -> LedgerMigrationResult:
    """Run the migration's checks without stopping the broker; return the journal head.

    This avoids stopping the node, which causes a failover, for a migration that would be rejected.
    """
    host, new_settings = _plan_migration(settings, paths, params)
    if not params.database:
        _require_no_ledger_file(paths)
        with open_postgres_backend(settings, paths, host) as server:
            server.require_held_or_free_lease()
            head = read_head(server.connection)
        return LedgerMigrationResult(head.sequence, head.hash, 0)
    _require_ledger_file_exists(paths)
    with closing(Ledger(SQLiteBackend(paths.ledger, connect(paths.ledger)), host)) as source:
        _require_no_unreplicated_entries(source)
        with open_postgres_backend(new_settings, paths, host) as target:
            target_head = read_head(target.connection)
        if target_head.sequence and target_head != source.head:
            raise _make_ledger_mismatch_error()
        return LedgerMigrationResult(source.head.sequence, source.head.hash, 0)


def _plan_migration(
    settings: Settings, paths: Paths, params: LedgerMigrationParams
) -> tuple[str, Settings]:
    """Check that the migration is possible; return the host name and the new settings."""
    membership = read_membership(paths)
    if membership is None:
        raise NoMeshError("this host is not in a mesh", hint="nothing was changed")
    if params.database == settings.broker.database:
        raise ConflictError(
            "the ledger is already stored there", hint=Command("certmesh config show")
        )
    if params.database and settings.broker.database:
        raise ConflictError(
            "cannot migrate directly from one database server to another",
            hint=t"stop the standbys and move the ledger through a file, so that no host can keep "
            t"using the old database: {Command('certmesh ledger migrate file')}",
        )
    broker_settings = replace(settings.broker, database=params.database)
    return membership.host, replace(settings, broker=broker_settings)


def _require_ledger_file_exists(paths: Paths) -> None:
    if not path_checks.exists(paths.ledger):
        raise NoMeshError(f"{paths.ledger} is missing", hint=Command("certmesh status"))


def _require_no_unreplicated_entries(source: Ledger) -> None:
    if source.count_unreplicated_entries():
        raise ConflictError(
            "this host has journal rows that the primary has not merged yet",
            hint=t"start the node, wait until `{Command('certmesh standby list')}` shows no lag, "
            t"then try again",
        )


def _require_no_ledger_file(paths: Paths) -> None:
    if path_checks.exists(paths.ledger):
        raise ConflictError(
            f"{paths.ledger} already exists", hint="if it is an old ledger, move it out of the way"
        )


def _copy_to_database_server(new_settings: Settings, paths: Paths, host: str) -> CopySummary:
    _require_ledger_file_exists(paths)
    with closing(Ledger.open(paths.ledger, node=host)) as source:
        _require_no_unreplicated_entries(source)
        with open_postgres_backend(new_settings, paths, host) as target:
            source.restore_archived_rows()  # other nodes cannot read this node's archive file
            paths.archive.unlink(missing_ok=True)
            with source.open_read_snapshot() as rows:
                if read_head(target.connection).sequence == 0:
                    return copy_ledger_to_postgres(rows, target.connection)
                return _verify_existing_ledger_copy(rows, target.connection)


def _verify_existing_ledger_copy(source: Connection, copy: Connection) -> CopySummary:
    """Verify an earlier migration's ledger copy against the source; return its summary."""
    try:
        return verify_copy(source, copy)
    except LedgerDamagedError:
        raise _make_ledger_mismatch_error() from None


def _make_ledger_mismatch_error() -> ConflictError:
    return ConflictError(
        "the database contains a different version of this ledger",
        hint="if no node uses it, run DROP SCHEMA certmesh CASCADE in that database and try again",
    )


def _migrate_ledger_to_sqlite_file(settings: Settings, paths: Paths, host: str) -> CopySummary:
    _require_no_ledger_file(paths)
    with open_postgres_backend(settings, paths, host) as source:
        source.block_writes_permanently()
        with source.open_read_snapshot() as rows:
            return copy_ledger_to_sqlite_file(rows, paths.ledger)

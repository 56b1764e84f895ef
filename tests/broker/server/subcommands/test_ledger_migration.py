"""Migrating a ledger between SQLite and PostgreSQL always leaves one complete ledger in use."""

import itertools
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.errors import ConflictError, LedgerDamagedError, StorageError
from broker.common.settings.sections import Settings
from broker.server.engine.node.ledger_factory import (
    audit_local_ledger,
    copy_local_ledger,
    open_local_ledger,
)
from broker.server.ledger import copying
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.projections import projection
from broker.server.ledger.rows import JournalHead
from broker.server.subcommands.migrate import (
    dry_run_ledger_migration,
    migrate_ledger_to_other_backend,
)
from broker.wire.authority.cross_sign_and_migrate import LedgerMigrationParams
from broker.wire.hosts.enrollment import EnrollmentView, SetTOTPEnrollmentOpen
from broker.wire.ids import Service
from broker.wire.monitoring.notifications import Notification
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.postgres_cluster import PostgresCluster


@pytest.fixture
def empty_database_url(cluster: PostgresCluster) -> str:
    """The URL of an empty database."""
    cluster.run_sql("DROP DATABASE IF EXISTS moved WITH (FORCE)")
    cluster.run_sql("CREATE DATABASE moved")
    return cluster.address("moved")


@pytest.fixture
def stopped_broker(home: Path) -> InProcessBroker:
    """A stopped node with a mesh."""
    stopped = InProcessBroker.create_with_new_mesh(home)
    stopped.ask(Service.CONSOLE, SetTOTPEnrollmentOpen(open=False, operator="ann"), EnrollmentView)
    stopped.ledger.close()
    return stopped


def settings_with_database_url(settings: Settings, address: str) -> Settings:
    """Return the settings with `broker.database` set to `address`."""
    return replace(settings, broker=replace(settings.broker, database=address))


def dump_and_close_ledger(ledger: Ledger) -> tuple[JournalHead, object]:
    """Return the ledger's head and table contents, and close it."""
    with closing(ledger):
        return ledger.head, projection.dump_derived_tables(ledger._connection)


@pytest.mark.long
def test_outbox_accepts_new_entries_after_a_migration(stopped_broker, empty_database_url) -> None:
    def enqueue(ledger, notice_id):
        with closing(ledger):
            notice = Notification(notice_id, "hook.failed", "warning", 1, "home", "atlas", "a", "b")
            ledger.enqueue_notification(notice, ["webhook"])
            return ledger._connection.execute("SELECT number FROM notices ORDER BY 1").fetchall()

    paths = stopped_broker.paths
    enqueue(open_sqlite_ledger(stopped_broker), "aa")
    params = LedgerMigrationParams(empty_database_url)
    migrate_ledger_to_other_backend(stopped_broker.settings, paths, params)
    settings = settings_with_database_url(stopped_broker.settings, empty_database_url)
    enqueue(open_local_ledger(settings, paths, node="atlas"), "bb")
    assert enqueue(open_local_ledger(settings, paths, node="atlas"), "cc") == [(1,), (2,), (3,)]


@pytest.mark.long
def test_migration_to_postgresql_and_back_loses_nothing(
    stopped_broker: InProcessBroker, empty_database_url: str
) -> None:
    before, file_bytes = (
        dump_and_close_ledger(open_sqlite_ledger(stopped_broker)),
        stopped_broker.paths.ledger.read_bytes(),
    )
    moved = migrate_ledger_to_other_backend(
        stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
    )
    assert (moved.rows, moved.head) == (before[0].sequence, before[0].hash)
    assert stopped_broker.paths.ledger.read_bytes() == file_bytes
    postgres_settings = settings_with_database_url(stopped_broker.settings, empty_database_url)
    assert (
        dump_and_close_ledger(
            open_local_ledger(postgres_settings, stopped_broker.paths, node="atlas")
        )
        == before
    )
    assert audit_local_ledger(postgres_settings, stopped_broker.paths).chain.first_bad is None
    stopped_broker.settings = postgres_settings
    stopped_broker.replace_subsystems_and_dispatcher(
        InProcessBroker.open_ledger_and_build_subsystems(postgres_settings, stopped_broker.paths)
    )
    assert stopped_broker.subsystems.node.is_active_primary
    stopped_broker.ask(
        Service.CONSOLE, SetTOTPEnrollmentOpen(open=True, operator="ann"), EnrollmentView
    )
    stopped_broker.ledger.close()
    after = dump_and_close_ledger(
        open_local_ledger(postgres_settings, stopped_broker.paths, node="atlas")
    )
    assert after[0].sequence > before[0].sequence
    stopped_broker.paths.ledger.unlink()
    migrate_ledger_to_other_backend(
        postgres_settings, stopped_broker.paths, LedgerMigrationParams("")
    )
    assert dump_and_close_ledger(open_sqlite_ledger(stopped_broker)) == after
    with closing(open_local_ledger(postgres_settings, stopped_broker.paths, node="atlas")) as old:
        old.begin()
        with pytest.raises(StorageError, check=has_reason(Reason.LEDGER_LEASE_LOST)):
            old.set_term(99)


def open_sqlite_ledger(broker: InProcessBroker) -> Ledger:
    return Ledger.open(broker.paths.ledger, node="atlas")


@pytest.mark.long
def test_interrupted_migration_leaves_target_empty_and_can_be_retried(
    stopped_broker: InProcessBroker, empty_database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:

    def interrupt_migration(*_given: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(copying, "verify_copy", interrupt_migration)
        with pytest.raises(KeyboardInterrupt):
            migrate_ledger_to_other_backend(
                stopped_broker.settings,
                stopped_broker.paths,
                LedgerMigrationParams(empty_database_url),
            )
    with closing(
        open_local_ledger(
            settings_with_database_url(stopped_broker.settings, empty_database_url),
            stopped_broker.paths,
            node="atlas",
        )
    ) as target_ledger:
        assert target_ledger.head.sequence == 0
    first = migrate_ledger_to_other_backend(
        stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
    )
    assert (
        migrate_ledger_to_other_backend(
            stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
        )
        == first
    )


@pytest.mark.long
def test_migration_does_not_overwrite_different_ledger_version(
    stopped_broker: InProcessBroker, empty_database_url: str
) -> None:
    migrate_ledger_to_other_backend(
        stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
    )
    stopped_broker.replace_subsystems_and_dispatcher(
        InProcessBroker.open_ledger_and_build_subsystems(
            stopped_broker.settings, stopped_broker.paths
        )
    )
    stopped_broker.ask(
        Service.CONSOLE, SetTOTPEnrollmentOpen(open=True, operator="ann"), EnrollmentView
    )
    stopped_broker.ledger.close()
    with pytest.raises(ConflictError, match="different version"):
        migrate_ledger_to_other_backend(
            stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
        )


@pytest.mark.long
def test_check_migration_finds_conflicts_while_node_runs(
    stopped_broker: InProcessBroker, empty_database_url: str
) -> None:
    """Finding a conflict only after stopping the node would cause a needless failover."""
    stopped_broker.replace_subsystems_and_dispatcher(
        InProcessBroker.open_ledger_and_build_subsystems(
            stopped_broker.settings, stopped_broker.paths
        )
    )
    found = dry_run_ledger_migration(
        stopped_broker.settings,
        stopped_broker.paths,
        LedgerMigrationParams(empty_database_url, only_look=True),
    )
    assert (found.rows, found.head) == (
        stopped_broker.ledger.head.sequence,
        stopped_broker.ledger.head.hash,
    )
    stopped_broker.ledger.close()
    migrate_ledger_to_other_backend(
        stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
    )
    stopped_broker.replace_subsystems_and_dispatcher(
        InProcessBroker.open_ledger_and_build_subsystems(
            stopped_broker.settings, stopped_broker.paths
        )
    )
    stopped_broker.ask(
        Service.CONSOLE, SetTOTPEnrollmentOpen(open=True, operator="ann"), EnrollmentView
    )
    with pytest.raises(ConflictError, match="different version"):
        dry_run_ledger_migration(
            stopped_broker.settings,
            stopped_broker.paths,
            LedgerMigrationParams(empty_database_url, only_look=True),
        )
    with pytest.raises(ConflictError, match="already exists"):
        dry_run_ledger_migration(
            settings_with_database_url(stopped_broker.settings, empty_database_url),
            stopped_broker.paths,
            LedgerMigrationParams("", only_look=True),
        )


@pytest.mark.long
def test_migration_from_postgresql_is_rejected_when_another_node_is_primary(
    stopped_broker: InProcessBroker, empty_database_url: str, cluster: PostgresCluster
) -> None:
    migrate_ledger_to_other_backend(
        stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
    )
    stopped_broker.paths.ledger.unlink()
    postgres_settings, params = (
        settings_with_database_url(stopped_broker.settings, empty_database_url),
        LedgerMigrationParams("", only_look=True),
    )
    assert dry_run_ledger_migration(postgres_settings, stopped_broker.paths, params).rows
    taken = "UPDATE certmesh.lease SET holder = 'ff', host = 'birch', ends_at = '9999-01-01'"
    cluster.run_sql(taken, "moved")
    with pytest.raises(ConflictError, match="birch is the primary"):
        dry_run_ledger_migration(postgres_settings, stopped_broker.paths, params)


@pytest.mark.long
def test_opening_database_of_another_mesh_is_rejected(
    stopped_broker: InProcessBroker, empty_database_url: str, home: Path
) -> None:
    migrate_ledger_to_other_backend(
        stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
    )
    (home / "other").mkdir()
    other = InProcessBroker.create_with_new_mesh(home / "other")
    other.ledger.close()
    with pytest.raises(ConflictError, match=r"(ledger of|belongs to the) mesh"):
        open_local_ledger(
            settings_with_database_url(other.settings, empty_database_url),
            other.paths,
            node="atlas",
        )


@pytest.mark.long
def test_postgresql_ledger_can_be_copied_to_file_for_backup(
    stopped_broker: InProcessBroker, empty_database_url: str, home: Path
) -> None:
    migrate_ledger_to_other_backend(
        stopped_broker.settings, stopped_broker.paths, LedgerMigrationParams(empty_database_url)
    )
    assert (
        copy_local_ledger(
            settings_with_database_url(stopped_broker.settings, empty_database_url),
            stopped_broker.paths,
            home / "copy.db",
        )
        > 0
    )
    assert dump_and_close_ledger(
        Ledger.open(home / "copy.db", node="atlas")
    ) == dump_and_close_ledger(open_sqlite_ledger(stopped_broker))


def make_rows_with_tied_keys(broker: InProcessBroker) -> dict[str, list[tuple]]:
    """For each table with a composite key, combine two values per key column, highest first."""
    # "valid" satisfies the constraint on `acme_proofs.state`.
    values, tables = {"TEXT": ("valid", "a"), "INTEGER": (1, 0), "BLOB": (b"b", b"a")}, {}
    with closing(sqlite3.connect(broker.paths.ledger)) as db:
        for table in copying.TABLES:
            columns = db.execute("SELECT type, pk FROM pragma_table_info(?)", (table,)).fetchall()
            if max(key for _, key in columns) > 1:
                choices = (values[kind][: 2 if key else 1] for kind, key in columns)
                tables[table] = list(itertools.product(*choices))
    return tables


@pytest.mark.long
@pytest.mark.parametrize("page_rows", [3, copying.PAGE_ROWS])
def test_copy_from_postgresql_has_every_row_of_tables_with_composite_keys(
    stopped_broker, empty_database_url, monkeypatch, tmp_path, page_rows
):
    paths, tables = stopped_broker.paths, make_rows_with_tied_keys(stopped_broker)
    assert "ssh_revocations" in tables
    monkeypatch.setattr(copying, "PAGE_ROWS", page_rows)
    params = LedgerMigrationParams(empty_database_url)
    migrate_ledger_to_other_backend(stopped_broker.settings, paths, params)
    settings = settings_with_database_url(stopped_broker.settings, empty_database_url)
    with closing(open_local_ledger(settings, paths, node="atlas")) as ledger:
        for table, rows in tables.items():
            placeholders = ", ".join("?" * len(rows[0]))
            ledger._connection.executemany(f"INSERT INTO {table} VALUES ({placeholders})", rows)  # noqa: S608
        source = projection.dump_derived_tables(ledger._connection)

    copy_local_ledger(settings, paths, tmp_path / "copy.db")

    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        for table, rows in tables.items():
            assert set(copy.execute(f"SELECT * FROM {table}")) >= set(rows), table  # noqa: S608
        assert projection.dump_derived_tables(copy) == source


def test_copy_fails_if_paging_skips_rows(stopped_broker, monkeypatch, tmp_path):
    read = copying._iter_table_row_batches
    monkeypatch.setattr(
        copying,
        "_iter_table_row_batches",
        lambda db, table: () if table == "totals" else read(db, table),
    )
    with (
        closing(sqlite3.connect(stopped_broker.paths.ledger)) as source,
        pytest.raises(LedgerDamagedError, match="totals"),
    ):
        copying.copy_ledger_to_sqlite_file(source, tmp_path / "copy.db")
    assert not (tmp_path / "copy.db").exists()

"""Errors and hints when the ledger's PostgreSQL database cannot be used."""

import subprocess
import sys
from pathlib import Path

import pytest

from broker.common.errors import ConflictError, SettingsError, StorageError
from broker.common.runtime.paths import resolve_node_paths
from broker.server.engine.node import ledger_factory
from broker.server.engine.node.ledger_factory import (
    NODE_ID_FILE,
    open_local_ledger,
    require_sqlite_ledger_backend,
)
from broker.server.ledger.postgres.dsn import START_HINT
from tests.support.mesh.in_process_broker import make_broker_settings
from tests.support.postgres_cluster import PostgresCluster

PASSWORD_HBA_RULE = "local all guarded scram-sha-256\n"


def open_ledger_error(home: Path, address: str) -> StorageError:
    """Return the error raised when opening a ledger at this database URL."""
    settings = make_broker_settings(broker={"database": address})
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    with pytest.raises(StorageError) as caught:
        open_local_ledger(settings, paths, node="atlas")
    assert caught.value.retryable
    return caught.value


def test_unreachable_database_error_names_the_host(home: Path) -> None:
    error = open_ledger_error(home, "postgresql://certmesh@127.0.0.1:1/certmesh")
    assert "127.0.0.1" in error.detail
    assert START_HINT in error.hint


@pytest.mark.long
def test_authentication_error_suggests_passfile_and_omits_password(
    home: Path, cluster: PostgresCluster
) -> None:
    rules = cluster.directory / "pg/pg_hba.conf"
    if PASSWORD_HBA_RULE not in rules.read_text():
        rules.write_text(PASSWORD_HBA_RULE + rules.read_text())
        cluster.run_sql("CREATE ROLE guarded LOGIN PASSWORD 'right'")
        cluster.run_sql("SELECT pg_reload_conf()")
    passfile = home / "pass"
    passfile.write_text("*:*:*:guarded:wrong-secret\n")
    passfile.chmod(0o600)
    for ending in ("", f"&passfile={passfile}"):
        error = open_ledger_error(home, f"{cluster.address(user='guarded')}{ending}")
        assert "passfile" in error.hint
        assert "wrong-secret" not in error.detail


def test_each_kind_of_unusable_database_gets_its_own_hint(
    home: Path, cluster: PostgresCluster
) -> None:
    if not cluster.run_sql("SELECT 1 FROM pg_roles WHERE rolname = 'reader'"):
        cluster.run_sql("CREATE ROLE reader LOGIN")
        cluster.run_sql("ALTER ROLE reader SET default_transaction_read_only = on")
        cluster.run_sql("CREATE ROLE guest LOGIN")
        cluster.run_sql("CREATE DATABASE foreign_one")
    assert "replica" in open_ledger_error(home, cluster.address("foreign_one", "reader")).hint
    assert "GRANT CREATE" in open_ledger_error(home, cluster.address("foreign_one", "guest")).hint
    assert "create the database" in open_ledger_error(home, cluster.address("nowhere")).hint


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("mysql://db/certmesh", "postgresql://"),
        ("postgresql://certmesh:secret@db/certmesh", "passfile"),
        ("postgresql://db/certmesh?user=certmesh&password=secret", "passfile"),
    ],
)
def test_database_setting_rejects_passwords_and_non_postgresql_urls(
    address: str, reason: str
) -> None:
    with pytest.raises(SettingsError, match=reason) as caught:
        make_broker_settings(broker={"database": address})
    assert "secret" not in caught.value.detail


def test_corrupt_node_id_file_raises_instead_of_being_regenerated(
    home: Path, cluster: PostgresCluster
) -> None:
    """With a regenerated node ID, the node would not recognize its own leader lease."""
    (home / NODE_ID_FILE).write_text("../etc")
    assert NODE_ID_FILE in open_ledger_error(home, cluster.address()).detail


def test_having_both_ledger_file_and_database_raises_conflict(home: Path) -> None:
    """After a restore, the ledger file or the database could be the newer one.

    Using the older one would fork the journal.
    """
    settings = make_broker_settings(broker={"database": "postgresql://db/certmesh"})
    paths = resolve_node_paths(home / "certmesh.toml", settings)
    ledger_factory.reject_two_backends(settings, paths)
    paths.ledger.touch()
    ledger_factory.reject_two_backends(make_broker_settings(), paths)
    with pytest.raises(ConflictError, match="also exists"):
        ledger_factory.reject_two_backends(settings, paths)


def test_require_file_ledger_rejects_shared_database() -> None:
    """Destroying a mesh on a shared database would delete keys that other nodes still need."""
    require_sqlite_ledger_backend(make_broker_settings())
    with pytest.raises(ConflictError, match="other key holders"):
        require_sqlite_ledger_backend(
            make_broker_settings(broker={"database": "postgresql://db/certmesh"})
        )


_NO_PSYCOPG_SCRIPT = """
import sys
sys.modules["psycopg"] = None
from pathlib import Path
from broker.common.errors import StorageError
from tests.broker.server.engine.node.test_storage import open_ledger_error
print(open_ledger_error(Path(sys.argv[1]), "postgresql://db/certmesh").hint)
"""


@pytest.mark.long
def test_missing_psycopg_error_suggests_installing_postgres_extra(home: Path) -> None:
    done = subprocess.run(
        (sys.executable, "-c", _NO_PSYCOPG_SCRIPT, str(home)),
        capture_output=True,
        text=True,
        check=True,
        cwd=Path(__file__).parents[5],
        env={"PYTHONPATH": "."},
    )
    assert done.stdout.startswith("pip install 'certmesh-lan[postgres]'")

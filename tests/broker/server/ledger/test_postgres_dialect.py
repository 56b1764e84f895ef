"""Translation of the ledger's SQLite statements to PostgreSQL."""

import importlib
import pkgutil

import pytest

from broker.server import ledger as package
from broker.server.ledger.postgres.dialect import get_table_targeted_by_migration, to_postgres_sql
from tests.support.ledger.ledger_helpers import open_postgres_ledger
from tests.support.postgres_cluster import PostgresCluster

SQL_KEYWORDS = ("SELECT ", "WITH ", "INSERT ", "UPDATE ", "DELETE ")
BACKEND_PACKAGES = {"postgres", "sqlite"}
"""Subpackages that are specific to one backend."""
SQLITE_ONLY_STATEMENTS = {"trimming._TRIGGER", "replica._SET_ASIDE", "replica._CUT"}
"""Statements for forks and trimming, which a shared PostgreSQL journal does not use."""


def ledger_sql_statements() -> list[tuple[str, str]]:
    """Return the name and text of every SQL constant in the backend-independent ledger modules."""
    found: list[tuple[str, str]] = []
    for entry in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        parts = entry.name.removeprefix(f"{package.__name__}.").split(".")
        if parts[0] in BACKEND_PACKAGES:
            continue
        module = importlib.import_module(entry.name)
        found += [
            (f"{parts[-1]}.{name}", value)
            for name, value in vars(module).items()
            if isinstance(value, str) and value.startswith(SQL_KEYWORDS)
        ]
    return [(name, text) for name, text in found if name not in SQLITE_ONLY_STATEMENTS]


def test_postgres_accepts_every_translated_ledger_statement(cluster: PostgresCluster) -> None:
    """Most statements are otherwise tested only on SQLite."""
    open_postgres_ledger(cluster.address()).close()
    named = ledger_sql_statements()
    assert len(named) > 100
    path = f"SET search_path = certmesh_{'a7' * 8}, certmesh;"
    prepared = (f"PREPARE p{n} AS {to_postgres_sql(text)};" for n, (_, text) in enumerate(named))
    cluster.run_sql(path + "".join(prepared))


@pytest.mark.parametrize(
    ("sqlite_sql", "postgres_sql"),
    [
        ("SELECT a FROM t WHERE b = ? AND c = ?", "SELECT a FROM t WHERE b = $1 AND c = $2"),
        (
            "UPDATE t SET a = ?2 WHERE b < ?2 AND c = ?1",
            "UPDATE t SET a = $2 WHERE b < $2 AND c = $1",
        ),
        ("SELECT 1 FROM m INDEXED BY i WHERE a", "SELECT 1 FROM m WHERE a"),
        (
            "CREATE TABLE local (key TEXT PRIMARY KEY, value BLOB) STRICT, WITHOUT ROWID",
            'CREATE TABLE local (key TEXT COLLATE "C" PRIMARY KEY, value BYTEA)',
        ),
        ("CREATE TABLE mesh (id INTEGER) STRICT", "CREATE TABLE certmesh.mesh (id BIGINT)"),
    ],
)
def test_to_postgres_sql_translates_placeholders_types_and_schemas(
    sqlite_sql: str, postgres_sql: str
) -> None:
    """Per-node tables stay unqualified, since the node's schema is first in the search path."""
    assert to_postgres_sql(sqlite_sql) == postgres_sql


def test_target_table_finds_table_of_migration_statement() -> None:
    assert (
        get_table_targeted_by_migration("CREATE INDEX IF NOT EXISTS a ON notices (number) WHERE x")
        == "notices"
    )
    assert get_table_targeted_by_migration("CREATE TRIGGER a BEFORE UPDATE ON journal") == "journal"

"""Fixtures that run ledger tests on SQLite and, where applicable, on PostgreSQL."""

from pathlib import Path

import pytest

from tests.support.ledger.ledger_helpers import ADDRESS_FILE, NODE, OTHER
from tests.support.postgres_cluster import PostgresCluster

RESET_DATABASE_SQL = f"""
SET session_replication_role = replica;
DO $$ DECLARE found text; BEGIN
    FOR found IN SELECT format('%I.%I', schemaname, tablename) FROM pg_tables
        WHERE schemaname LIKE 'certmesh%'
            AND tablename NOT IN ('lease', 'head', 'totals', 'local', 'release')
    LOOP EXECUTE 'DELETE FROM ' || found; END LOOP;
END $$;
UPDATE certmesh.lease SET holder = '', host = '', term = 1, successor = '';
UPDATE certmesh.head SET term = 1, sequence = 0, hash = decode(repeat('00', 32), 'hex');
UPDATE certmesh.totals SET members_active = 0, bundle_sequence = 0;
DROP SCHEMA IF EXISTS certmesh_{OTHER} CASCADE;
DELETE FROM certmesh_{NODE}.local WHERE key NOT LIKE 'ledger.%';
UPDATE certmesh_{NODE}.local SET value = '1' WHERE key = 'ledger.term';
"""  # noqa: S608 (constant SQL)
"""Empties the database, which is 60 times faster than recreating the tables."""


@pytest.fixture
def home(request: pytest.FixtureRequest, home: Path) -> Path:
    """A ledger directory. With the parameter `server`, it points to an empty PostgreSQL ledger."""
    if getattr(request, "param", "file") == "server":
        cluster: PostgresCluster = request.getfixturevalue("cluster")
        if cluster.run_sql("SELECT to_regclass('certmesh.lease')"):
            cluster.run_sql(RESET_DATABASE_SQL)
        (home / ADDRESS_FILE).write_text(cluster.address())
    return home

"""The PostgreSQL ledger behind pgbouncer, and in databases with other text encodings."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from broker.common.errors import ConflictError, StorageError
from broker.server.ledger.postgres.dsn import translate_connection_error
from tests.support.ledger.fact_builders import member_joined, mesh_created
from tests.support.ledger.ledger_helpers import open_postgres_ledger, write
from tests.support.polling import accepts_connections, eventually
from tests.support.postgres_cluster import PostgresCluster
from tests.support.services.third_party_programs import (
    find_program_or_skip_test,
    make_env_with_library_paths,
)

SETTINGS = """\
[databases]
* = host={place} user=postgres
[pgbouncer]
listen_addr =
unix_socket_dir = {place}/pool
auth_type = any
pool_mode = {mode}
logfile = {place}/pool/log
pidfile = {place}/pool/pid
"""


@contextmanager
def run_temporary_pgbouncer(cluster: PostgresCluster, mode: str) -> Iterator[str]:
    """Run pgbouncer in front of the cluster and yield the address to connect to."""
    program = find_program_or_skip_test("pgbouncer")
    pool = cluster.directory / "pool"
    pool.mkdir()
    pool.chmod(0o777)
    (pool / "ini").write_text(SETTINGS.format(place=cluster.directory, mode=mode))
    user_option = ["-u", "nobody"] if os.geteuid() == 0 else []
    line = [program, "-q", *user_option, str(pool / "ini")]
    with subprocess.Popen(line, env=make_env_with_library_paths()) as running:
        try:
            eventually(lambda: accepts_connections(pool / ".s.PGSQL.6432"))
            yield f"{cluster.address()}/pool&port=6432"
        finally:
            running.terminate()
            running.wait()
            shutil.rmtree(pool)


def test_pgbouncer_is_rejected_in_transaction_mode_and_works_in_session_mode(
    cluster: PostgresCluster,
) -> None:
    with (
        run_temporary_pgbouncer(cluster, "transaction") as address,
        pytest.raises(StorageError) as refused,
    ):
        open_postgres_ledger(address)
    assert "a connection pooler" in refused.value.detail
    assert "pool_mode = session" in refused.value.hint
    with run_temporary_pgbouncer(cluster, "session") as address:
        open_postgres_ledger(address).close()


def test_sql_ascii_database_round_trips_non_ascii_names(cluster: PostgresCluster) -> None:
    """Under LANG=C, `initdb` creates SQL_ASCII databases, whose text may be read back as bytes."""
    cluster.run_sql("CREATE DATABASE plain ENCODING 'SQL_ASCII' TEMPLATE template0")
    address = cluster.address("plain")
    ledger = open_postgres_ledger(address)
    write(ledger, mesh_created(), member_joined("caf\u00e9", "a1"))
    ledger.close()
    ledger = open_postgres_ledger(address)
    found, member = ledger.mesh(), ledger.member("a1")
    ledger.close()
    assert found is not None
    assert isinstance(found.name, str)
    assert member is not None
    assert member.host == "caf\u00e9"


@pytest.mark.long
def test_latin1_database_is_rejected_with_working_createdb_hint(
    cluster: PostgresCluster,
) -> None:
    cluster.run_sql("CREATE DATABASE latin ENCODING 'LATIN1' TEMPLATE template0")
    with pytest.raises(ConflictError, match="LATIN1") as refused:
        open_postgres_ledger(cluster.address("latin"))
    command = refused.value.hint.split("`")[1].replace("--owner certmesh", "").split()[1:]
    arguments = ["-h", str(cluster.directory), "-U", "postgres", *command[:-1], "better"]
    subprocess.run(["createdb", *arguments], check=True)
    open_postgres_ledger(cluster.address("better")).close()


def test_unsupported_sslrootcert_system_is_not_reported_as_missing_database() -> None:
    """In libpq 15 (Debian 12), this error ends in `does not exist`, as for a missing database."""
    message = 'connection failed: root certificate file "system" does not exist'
    hint = translate_connection_error(Exception(message)).hint
    assert "sslrootcert=/etc/ssl/certs/ca-certificates.crt" in hint

"""The confirmation that `certmesh ledger migrate` asks for before it stops the node."""

from pathlib import Path

import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.cluster.failover import StandbyListView
from tests.support.cli.cli_runner import run_cli_on_pseudo_terminal
from tests.support.cli.fake_console import running_fake_console
from tests.support.cli.sample_views import standby
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.postgres_cluster import PostgresCluster


@pytest.mark.long
def test_ledger_migrate_warns_that_standby_may_take_over(
    home: Path, paths: Paths, cluster: PostgresCluster
) -> None:
    """Changes made on the standby during the migration would not be migrated."""
    cluster.run_sql("DROP DATABASE IF EXISTS asked WITH (FORCE)")
    cluster.run_sql("CREATE DATABASE asked")
    InProcessBroker.create_with_new_mesh(home).ledger.close()
    before = paths.settings.read_bytes()
    lines = (standby("atlas", "primary", role="primary"), standby("birch"), standby("elm", "away"))
    with running_fake_console(paths.api_socket) as console:
        view = StandbyListView("atlas", "serving", "automatic", 1, "atlas", lines, "full")
        console.answer("GET", "/v1/standbys", view)
        address = cluster.address("asked")
        status, shown = run_cli_on_pseudo_terminal(
            ("--home", str(home), "ledger", "migrate", address), b"n\n"
        )
    assert status == Exit.FAILED, shown
    assert b"birch may become primary while this node is stopped" in shown
    assert paths.settings.read_bytes() == before

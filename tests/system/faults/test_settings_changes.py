"""`config set` and `restart` on a real node."""

from collections.abc import Iterator

import pytest

from broker.common.runtime.exit_codes import Exit
from tests.support.faults.real_node import RealNode
from tests.support.ports import reserve_ports

pytestmark = [pytest.mark.faults]

PORT = reserve_ports()


@pytest.fixture
def node() -> Iterator[RealNode]:
    created = RealNode.create(PORT, "pool.renewal=1")
    try:
        created.certmesh("up")
        yield created
    finally:
        created.stop_and_delete()


def list_restarted(node: RealNode, *words: str) -> set[str]:
    """Run a command and return the programs that have a new process afterward."""
    before = node.get_program_pids()
    node.certmesh(*words)
    return {name for name, pid in node.get_program_pids().items() if before.get(name) != pid}


def test_settings_change_restarts_only_affected_programs_and_is_undone_on_failure(
    node: RealNode,
) -> None:
    port = str(PORT + 5)
    assert list_restarted(node, "trust", "page", "--port", port) == {"gateway"}
    assert list_restarted(node, "restart", "heartbeat") == {"heartbeat"}

    file = node.home / "certmesh.toml"
    before = file.read_text()
    # The settings are valid, but the approval process does not start without its secret.
    values = ("decider=webhook", "webhook=https://127.0.0.1:9/", "webhook_secret_file=missing")
    result = node.run("config", "set", *(f"approval.{value}" for value in values), timeout=200)
    assert (result.returncode, file.read_text()) == (Exit.SETTINGS, before)
    assert node.certmesh("trust", "page")["serving"] is True
    assert node.certmesh("reload", "--dry-run")["restarted"] == []
    assert node.certmesh("ca", "show")["state"] == "unlocked"

"""The memory that a real node's processes share, what `doctor` reports, and turning it off."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.faults.real_node import RealNode
from tests.support.ports import reserve_ports
from workers.shared.supervisord import heap

PORT = reserve_ports()
pytestmark = [
    pytest.mark.faults,
    pytest.mark.mesh,
    pytest.mark.skipif(not heap._is_tested_build(), reason="no heap sharing on this build"),
]


@pytest.fixture
def node() -> Iterator[RealNode]:
    created = RealNode.create(PORT)
    try:
        created.certmesh("up")
        yield created
    finally:
        created.stop_and_delete()


def get_memory_finding(node: RealNode) -> dict[str, str]:
    findings = json.loads(node.run("doctor").stdout)["findings"]
    return next(finding for finding in findings if finding["check"] == "memory")


def test_doctor_reports_sharing_until_the_node_restarts_without_it(node: RealNode) -> None:
    finding = get_memory_finding(node)
    assert finding["state"] == "ok"
    assert "active" in finding["detail"]

    supervisord = node.read_supervisord_pid()
    changed = node.run("config", "set", "pool.share_memory", "false")
    assert changed.returncode == 0
    assert "restart" in changed.stderr
    finding = get_memory_finding(node)
    assert (finding["state"], finding["hint"].split()[-1]) == ("warn", "restart")

    node.certmesh("restart")
    assert node.read_supervisord_pid() != supervisord
    assert get_memory_finding(node)["state"] == "skip"


def test_only_the_broker_inherits_the_page_with_its_last_tick(node: RealNode) -> None:
    """A worker that could write the page could hide the broker's downtime."""

    def list_shared_anonymous_inodes(pid: int) -> list[str]:
        mappings = (line.split() for line in Path(f"/proc/{pid}/maps").read_text().splitlines())
        return [fields[4] for fields in mappings if "/dev/zero" in fields]

    (page,) = list_shared_anonymous_inodes(node.read_supervisord_pid())
    pids = node.get_program_pids()
    holders = [name for name, pid in pids.items() if page in list_shared_anonymous_inodes(pid)]
    assert holders == ["broker"]

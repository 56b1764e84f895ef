"""Shift the wall clock of a running node, then restore it."""

import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.faults.real_node import RealNode
from tests.support.faults.shim.preload_libraries import ClockShim, needs_compiler
from tests.support.polling import eventually
from tests.support.ports import reserve_ports
from tests.system.faults.injectors.clock import DAY_S, HOUR_S

PORT = reserve_ports()
pytestmark = [
    pytest.mark.faults,
    pytest.mark.mesh,
    needs_compiler,
]
NO_BOOT_GRACE = "from broker.server.engine.node.logic import clock; clock.BOOT_GRACE_MS = 0"
"""A node accepts a clock jump soon after boot, and this machine may have just booted."""


@pytest.fixture(scope="module")
def node_and_clock() -> Iterator[tuple[RealNode, ClockShim]]:
    """A running node and the shim that controls its clock."""
    with tempfile.TemporaryDirectory(prefix="cmk-", dir="/tmp") as directory:
        clock = ClockShim(Path(directory))
        Path(directory, "sitecustomize.py").write_text(NO_BOOT_GRACE)
        environment = {**clock.get_preload_environment(), "PYTHONPATH": directory}
        node = RealNode.create(PORT, environment=environment)
        try:
            node.certmesh("up")
            eventually(node.is_status_ok, within_s=60)
            yield node, clock
        finally:
            node.stop_and_delete()


def _count_issued_certificates(node: RealNode) -> int:
    rows = node.certmesh("audit", "show", "--limit", "200")["rows"]
    return sum(1 for row in rows if row["event"] in {"certificate.issued", "certificate.renewed"})


def _get_status_output(node: RealNode) -> str:
    return node.run("status").stdout


def test_large_clock_jump_blocks_issuance_until_corrected(
    node_and_clock: tuple[RealNode, ClockShim],
) -> None:
    """The clock jumps repeatedly, as with a broken time source.

    No certificate is issued meanwhile and no process exits.
    """
    node, clock = node_and_clock
    pids, issued = node.get_program_pids(), _count_issued_certificates(node)
    for days in (400, -365, 400):
        clock.set(days * DAY_S * 1000)
        eventually(lambda: "so nothing is issued or renewed" in _get_status_output(node))
        refused = node.run("cert", "renew")
        assert refused.returncode != 0, refused.stdout
        assert "Traceback" not in refused.stderr + node.log("broker")
        assert _count_issued_certificates(node) == issued
    # A renewal that began under the wrong clock may be signed once the clock is right.
    clock.set(0)
    eventually(node.is_status_ok, within_s=60)
    assert node.get_program_pids() == pids


@pytest.mark.parametrize("seconds", [HOUR_S, -2 * HOUR_S])
def test_clock_off_by_hours_warns_without_blocking_issuance(
    node_and_clock: tuple[RealNode, ClockShim], seconds: int
) -> None:
    """An offset of hours is common, as with manual daylight saving time."""
    node, clock = node_and_clock
    pids = node.get_program_pids()
    clock.set(seconds * 1000)
    eventually(lambda: "this machine's clock may be wrong" in _get_status_output(node))
    assert "so nothing is issued" not in _get_status_output(node)
    clock.set(0)
    eventually(node.is_status_ok, within_s=60)
    assert node.get_program_pids() == pids


def test_certificate_issued_with_future_clock_is_replaced(
    node_and_clock: tuple[RealNode, ClockShim],
) -> None:
    """A broker that starts with a wrong clock cannot detect it.

    Peers would reject the resulting certificate for a year, so it must be replaced once the clock
    is corrected.
    """
    node, clock = node_and_clock
    before = _get_certificate_serial(node)
    clock.set(400 * DAY_S * 1000)
    os.kill(node.get_program_pids()["broker"], signal.SIGKILL)
    future = eventually(
        lambda: (now := _get_certificate_serial(node)) != before and now, within_s=60
    )
    clock.set(0)
    os.kill(eventually(lambda: node.get_program_pids().get("broker", 0)), signal.SIGKILL)
    eventually(lambda: _get_certificate_serial(node) != future, within_s=120)
    eventually(node.is_status_ok, within_s=60)


def _get_certificate_serial(node: RealNode) -> str:
    return str(node.certmesh("cert", "show")["serial"])

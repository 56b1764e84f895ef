"""A machine without a real-time clock boots in 1970 and gets the time from the network later."""

import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from tests.support.faults.shim.preload_libraries import ClockShim, needs_compiler
from tests.support.mesh.fake_hosts import FakeHosts, create_fake_hosts
from tests.support.polling import eventually
from tests.support.ports import reserve_ports

pytestmark = [pytest.mark.long, pytest.mark.mesh, needs_compiler]


@pytest.fixture
def primary_and_stopped_member() -> Iterator[FakeHosts]:
    """A running primary and a member `pi` that has joined but is not started."""
    with create_fake_hosts(("atlas", "pi"), reserve_ports()) as machines:
        for line in ("certmesh init home --profile just-me", "certmesh up"):
            assert machines.run_on("atlas", line).returncode == Exit.OK
        invite = machines.run_on("atlas", "certmesh invite create pi").stdout
        assert machines.run_on("pi", "certmesh join -", stdin=invite).returncode == Exit.OK
        yield machines


def test_member_booted_in_1970_recovers_without_restart_once_clock_is_set(
    primary_and_stopped_member: FakeHosts,
) -> None:
    with tempfile.TemporaryDirectory(prefix="cmk-", dir="/tmp") as directory:
        clock = ClockShim(Path(directory))
        environment = " ".join(
            f"{key}={shlex.quote(value)}" for key, value in clock.get_preload_environment().items()
        )

        def run_cli(line: str) -> tuple[int, str]:
            done = primary_and_stopped_member.run_on("pi", f"{environment} certmesh {line}")
            return done.returncode, done.stdout + done.stderr

        def is_healthy() -> bool:
            exit_status, output = run_cli("status")
            assert exit_status == Exit.OK, output + run_cli("logs -n 60")[1]
            return True

        clock.set((60 - wall_clock_s()) * 1000)
        assert run_cli("up")[0] == Exit.OK
        eventually(lambda: "clock" in run_cli("status")[1], 60)
        assert "behind atlas" in run_cli("doctor")[1]
        pids = {line.split()[2] for line in run_cli("ps")[1].splitlines() if " running " in line}
        clock.set(0)
        eventually(is_healthy, 60)
        assert pids <= set(run_cli("ps")[1].split())

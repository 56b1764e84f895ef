"""Crash loops are rate limited, reported with their cause, and cleared by `certmesh up`."""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.common.clock import boottime_ms
from broker.common.runtime.restart_backoff import EXITS_BEFORE_BACKOFF
from tests.support.polling import assert_stays_true, eventually
from tests.support.ports import reserve_ports
from tests.system.faults.crashable_node import CrashableNode

pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@pytest.fixture(scope="module")
def crashable_node() -> Iterator[CrashableNode]:
    """A running node shared by the tests of this module; each leaves it healthy."""
    found = CrashableNode.create(reserve_ports(), 'broker.worker_dead_after="10s"')
    try:
        found.node.certmesh("up")
        found.wait_until_healthy()
        yield found
    finally:
        found.stop_and_delete()


def cpu_time_ms(pid: int) -> int:
    """Return the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * 1000 // os.sysconf("SC_CLK_TCK")


def test_process_crashing_soon_after_start_is_backed_off_and_reported(
    crashable_node: CrashableNode,
) -> None:
    """On its own, supervisord would restart the process forever without delay."""
    pids = crashable_node.node.get_program_pids()
    crashable_node.set_crash_after_start("heartbeat", 1.3)
    os.kill(pids["heartbeat"], signal.SIGKILL)
    waiting = eventually(
        lambda: (
            (row := crashable_node.get_process_status("heartbeat"))["supervisor"] == "BACKOFF"
            and row
        ),
        within_s=60,
    )
    assert isinstance(waiting, dict)
    assert waiting["last_exit"].startswith("exit status 1, ")
    assert waiting["last_exit_at"]
    assert waiting["next_start_s"] > 0

    broker, before, began_ms = (
        pids["broker"],
        crashable_node.count_program_starts("heartbeat"),
        boottime_ms(),
    )
    used_ms = cpu_time_ms(broker)
    # Backoff of 1 + 2 + 4 s.
    assert_stays_true(
        lambda: crashable_node.count_program_starts("heartbeat") - before <= 4, for_s=6
    )
    assert cpu_time_ms(broker) - used_ms < (boottime_ms() - began_ms) * 0.1
    status = crashable_node.node.run("status")
    assert status.returncode == 3
    assert "process heartbeat " in status.stdout
    assert "exit status 1, " in status.stdout
    assert crashable_node.node.run("ps").returncode == 3
    after = crashable_node.node.get_program_pids()
    assert {name for name in pids if after.get(name) != pids[name]} <= {"heartbeat"}

    crashable_node.clear_faults()
    crashable_node.node.certmesh("up")
    crashable_node.wait_until_healthy()
    eventually(
        lambda: (
            crashable_node.get_process_status("heartbeat")["supervisor"] in {"STARTING", "RUNNING"}
        )
    )


def test_process_crashing_at_startup_is_reported_and_restarted_by_the_up_command(
    crashable_node: CrashableNode,
) -> None:
    """The process is retried with increasing delays until `certmesh up` restarts it."""
    crashable_node.set_crash_after_start("approval", 0.01)
    os.kill(crashable_node.node.get_program_pids()["approval"], signal.SIGKILL)
    fatal = eventually(
        lambda: (
            (row := crashable_node.get_process_status("approval"))["supervisor"]
            in {"FATAL", "BACKOFF"}
            and row
        ),
        within_s=60,
    )
    assert isinstance(fatal, dict)
    assert "exit status 1" in fatal["last_exit"]
    status = eventually(
        lambda: (done := crashable_node.node.run("status")).returncode == 3 and done
    )
    assert isinstance(status, subprocess.CompletedProcess)
    assert "process approval " in status.stdout
    crashable_node.clear_faults()
    crashable_node.node.certmesh("up")
    crashable_node.wait_until_healthy()


def test_external_kill_does_not_trigger_restart_backoff(crashable_node: CrashableNode) -> None:
    """A program killed from outside restarts without delay, since it is not in a crash loop.

    Other processes depend on it.
    """
    for _ in range(EXITS_BEFORE_BACKOFF + 2):
        before = crashable_node.node.get_program_pids()["roster-sync"]
        os.kill(before, signal.SIGKILL)
        eventually(
            lambda before=before: (
                crashable_node.node.get_program_pids().get("roster-sync", before) != before
            )
        )
    row = crashable_node.get_process_status("roster-sync")
    assert row["next_start_s"] is None
    assert row["last_exit"] == "terminated by SIGKILL"
    crashable_node.wait_until_healthy()


def test_out_of_memory_restarts_only_the_affected_process(crashable_node: CrashableNode) -> None:
    """Memory limits apply per process."""
    pids = crashable_node.node.get_program_pids()
    crashable_node.schedule_out_of_memory_crash("renewal-1", 96)
    os.kill(pids["renewal-1"], signal.SIGKILL)
    eventually(
        lambda: crashable_node.get_process_status("renewal-1")["last_exit"] == "exit status 1",
        within_s=40,
    )
    assert "MemoryError" in crashable_node.node.log("renewal-1")
    after = eventually(
        lambda: len(now := crashable_node.node.get_program_pids()) == len(pids) and now, within_s=40
    )
    assert isinstance(after, dict)
    assert {name for name in pids if after[name] != pids[name]} == {"renewal-1"}
    crashable_node.wait_until_healthy()


@pytest.mark.long
def test_repeated_node_kills_leak_no_files_or_descriptors(crashable_node: CrashableNode) -> None:
    """The node starts after each round of SIGKILLs, and nothing accumulates."""
    node = crashable_node.node
    files: list[set[str]] = []
    for iteration in range(int(os.environ.get("TEST_ROUNDS", "4"))):
        if iteration % 2:
            os.kill(node.read_supervisord_pid(), signal.SIGKILL)
        else:
            for pid in list(node.get_program_pids().values())[iteration % 3 :: 2]:
                os.kill(pid, signal.SIGKILL)
            node.run("down")
        node.certmesh("up")
        crashable_node.wait_until_healthy()
        files.append({path.name for path in node.home.rglob("*") if "log" not in path.parts})
        broker = node.get_program_pids()["broker"]
        assert len(list(Path(f"/proc/{broker}/fd").iterdir())) < 100
    assert len(files[-1] - files[0]) <= 2, files[-1] - files[0]
    assert node.certmesh("audit", "verify")

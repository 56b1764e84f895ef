"""Tests for the watchdog under a real supervisord, with `sleep` in place of the real programs.

The broker is a stub in this process. Supervisord's `broker` program exists only to be killed.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from broker.common.clock import boottime_ms
from broker.common.errors import NotPrimaryError
from broker.common.runtime.paths import Paths
from broker.wire.base import Reply
from broker.wire.cluster.failover import StepDown
from broker.wire.processes.liveness import RegisterWorker, WorkerHeartbeat
from broker.wire.processes.watchdog import (
    OverdueProcess,
    OverdueProcessesView,
    PendingProcessRestart,
    ReportProcesses,
    SupervisedProcessEntry,
)
from tests.support.polling import PATIENCE_S, assert_stays_true, eventually
from tests.support.stub_broker import StubBroker
from tests.support.workers.hook_helpers import is_process_running
from workers.watchdog.restart_rules import ProcessInfo
from workers.watchdog.supervisor_client import SupervisorClient, SupervisorStoppingError

ROOT = Path(__file__).parents[3]
SLEEPER = "exec sleep 100000\n"
pytestmark = [pytest.mark.faults, pytest.mark.mesh]


@dataclass
class SupervisedNode:
    """A running supervisord with the shipped configuration and placeholder programs."""

    paths: Paths
    broker: StubBroker
    supervisord: subprocess.Popen[bytes]
    client: SupervisorClient

    def get_process_info(self, program: str) -> ProcessInfo:
        """Return a program's `ProcessInfo`. This wakes supervisord, which affects timing tests."""
        return next(row for row in self.client.list_processes() if row.program == program)

    def find_process_in_last_report(self, program: str) -> SupervisedProcessEntry | None:
        """Return the program's entry in the watchdog's most recent report."""
        reports = self.broker.received_requests(ReportProcesses)
        lines = reports[-1].processes if reports else ()
        return next((line for line in lines if line.program == program), None)

    def read_supervisord_child_pids(self) -> set[int]:
        """Return supervisord's child pids, without waking it."""
        pid = self.supervisord.pid
        return {int(p) for p in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()}

    def log(self) -> list[str]:
        """Return the events in the watchdog's own log."""
        written = (self.paths.log / "watchdog.log").read_bytes().splitlines()
        return [msgspec.json.decode(line)["event"] for line in written]


def _placeholder_supervisord_conf(sleeper: Path) -> str:
    """Return the shipped `supervisord.conf` with placeholder programs and this interpreter."""
    text = (ROOT / "supervisord.conf").read_text()
    sleeping = f"command=sh {sleeper}"
    text = re.sub(r"command=python -P -m (?!workers\.watchdog)\S+", sleeping, text)
    return text.replace("command=python ", f"command={sys.executable} ")


@pytest.fixture
def supervised_node(paths: Paths) -> Iterator[SupervisedNode]:
    """A supervisord whose programs are running."""
    sleeper = paths.home / "sleeper.sh"
    sleeper.write_text(SLEEPER)
    paths.supervisord.write_text(_placeholder_supervisord_conf(sleeper))
    with paths.settings.open("a") as file:
        file.write('[broker]\nworker_dead_after = "2s"\n')
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}
    program = Path(sys.executable).with_name("supervisord")
    command = [str(program), "-n", "-c", str(paths.supervisord)]
    with StubBroker(paths) as broker:
        process = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
        pool = SupervisedNode(paths, broker, process, SupervisorClient(paths.supervisor_socket))
        try:
            eventually(
                lambda: (
                    (line := pool.find_process_in_last_report("console"))
                    and line.state == "RUNNING"
                )
            )
            yield pool
        finally:
            process.terminate()
            process.wait(20)


def test_killed_program_is_restarted_within_250_ms(supervised_node: SupervisedNode) -> None:
    """Supervisord alone takes one or two seconds, so the watchdog wakes it."""
    delays = []
    for _ in range(4):
        eventually(lambda: supervised_node.get_process_info("console").state == "RUNNING")
        before = supervised_node.read_supervisord_child_pids()
        victim = supervised_node.get_process_info("console").pid
        os.kill(victim, signal.SIGKILL)
        began_ms = boottime_ms()
        eventually(lambda before=before: supervised_node.read_supervisord_child_pids() - before)  # type: ignore[misc]  # bound now
        delays.append(boottime_ms() - began_ms)
    assert sorted(delays)[1] <= 250, delays


def test_watchdog_counts_and_reports_restarts(supervised_node: SupervisedNode) -> None:
    for count in (1, 2):
        eventually(lambda: supervised_node.get_process_info("heartbeat").state == "RUNNING")
        os.kill(supervised_node.get_process_info("heartbeat").pid, signal.SIGKILL)
        eventually(
            lambda count=count: (
                (line := supervised_node.find_process_in_last_report("heartbeat"))
                and line.restarts == count
            )  # type: ignore[misc]  # bound now
        )
    untouched = supervised_node.find_process_in_last_report("gateway")
    assert untouched is not None
    assert untouched.restarts == 0


def test_restart_counts_survive_and_include_a_watchdog_restart(
    supervised_node: SupervisedNode,
) -> None:
    os.kill(supervised_node.get_process_info("console").pid, signal.SIGKILL)
    eventually(
        lambda: (
            (line := supervised_node.find_process_in_last_report("console")) and line.restarts == 1
        )
    )

    os.kill(supervised_node.get_process_info("watchdog").pid, signal.SIGKILL)

    eventually(
        lambda: (
            (line := supervised_node.find_process_in_last_report("watchdog")) and line.restarts == 1
        )
    )
    console = supervised_node.find_process_in_last_report("console")
    assert console is not None
    assert console.restarts == 1
    assert len(supervised_node.broker.received_requests(RegisterWorker)) == 2


def test_overdue_process_is_killed_and_restarted(supervised_node: SupervisedNode) -> None:
    hung = supervised_node.get_process_info("gateway")
    os.kill(hung.pid, signal.SIGSTOP)
    line = OverdueProcess(instance="gateway", pid=hung.pid, boot_id="b", silent_ms=5000)
    supervised_node.broker.answers[ReportProcesses] = lambda _: OverdueProcessesView(
        overdue=(line,)
    )

    eventually(lambda: supervised_node.get_process_info("gateway").pid not in (0, hung.pid))

    assert "worker.killed" in supervised_node.log()
    assert (
        supervised_node.get_process_info("console").pid
        in supervised_node.read_supervisord_child_pids()
    )


def test_watchdog_remembers_which_processes_registered_until_they_exit(
    supervised_node: SupervisedNode,
) -> None:
    """A restarted broker needs this record to tell a hung process from one still starting."""
    before = supervised_node.get_process_info("gateway").pid
    supervised_node.broker.answers[ReportProcesses] = lambda _: OverdueProcessesView(
        (), greeted=(before,)
    )
    eventually(lambda: get_broker_registered_programs(supervised_node) == {"gateway"})
    supervised_node.broker.answers[ReportProcesses] = lambda _: OverdueProcessesView(())
    os.kill(supervised_node.get_process_info("console").pid, signal.SIGKILL)
    eventually(
        lambda: (
            (line := supervised_node.find_process_in_last_report("console")) and line.restarts == 1
        )
    )
    assert get_broker_registered_programs(supervised_node) == {"gateway"}

    os.kill(before, signal.SIGKILL)

    eventually(
        lambda: (
            (line := supervised_node.find_process_in_last_report("gateway")) and line.restarts == 1
        )
    )
    assert get_broker_registered_programs(supervised_node) == set()


def get_broker_registered_programs(node: SupervisedNode) -> set[str]:
    """Return the programs that the latest report marks as registered with a broker."""
    return {
        line.program
        for line in node.broker.received_requests(ReportProcesses)[-1].processes
        if line.greeted
    }


def test_watchdog_kills_nothing_if_the_overdue_pid_belongs_to_another_program(
    supervised_node: SupervisedNode,
) -> None:
    other_pid = supervised_node.get_process_info("gateway").pid
    line = OverdueProcess(instance="console", pid=other_pid, boot_id="b", silent_ms=5000)
    supervised_node.broker.answers[ReportProcesses] = lambda _: OverdueProcessesView(
        overdue=(line,)
    )

    assert_stays_true(lambda: other_pid in supervised_node.read_supervisord_child_pids(), for_s=3)
    assert "worker.killed" not in supervised_node.log()


def test_requested_restart_happens_once_and_records_the_operator(
    supervised_node: SupervisedNode,
) -> None:
    before = supervised_node.get_process_info("gateway").pid
    make_stub_broker_request_restart(supervised_node, "gateway", before)

    eventually(lambda: supervised_node.get_process_info("gateway").pid not in (0, before))

    eventually(
        lambda: (
            (line := supervised_node.find_process_in_last_report("gateway"))
            and "requested by ann" in line.last_exit
        )
    )
    now = supervised_node.get_process_info("gateway").pid
    assert_stays_true(lambda: now in supervised_node.read_supervisord_child_pids(), for_s=2)
    assert "worker.killed" not in supervised_node.log()


def test_watchdog_restarts_itself_on_request(supervised_node: SupervisedNode) -> None:
    before = supervised_node.get_process_info("watchdog").pid
    make_stub_broker_request_restart(supervised_node, "watchdog", before)
    eventually(lambda: supervised_node.get_process_info("watchdog").pid not in (0, before))


def make_stub_broker_request_restart(node: SupervisedNode, program: str, pid: int) -> None:
    """Make the stub broker request a restart of this process in every reply."""
    restart = PendingProcessRestart(program, pid, "ann")
    node.broker.answers[ReportProcesses] = lambda _: OverdueProcessesView((), (restart,))


def test_unresponsive_broker_is_killed(supervised_node: SupervisedNode) -> None:
    hung = supervised_node.get_process_info("broker").pid
    eventually(lambda: supervised_node.broker.received_requests(WorkerHeartbeat))

    supervised_node.broker.silent = True

    eventually(lambda: supervised_node.get_process_info("broker").pid not in (0, hung))
    assert "worker.killed" in supervised_node.log()


def test_fatal_program_is_restarted_by_the_watchdog(supervised_node: SupervisedNode) -> None:
    """Supervisord gives up after a few quick exits, but the cause may be temporary."""
    sleeper = supervised_node.paths.home / "sleeper.sh"
    sleeper.write_text("exit 1\n")
    os.kill(supervised_node.get_process_info("failover").pid, signal.SIGKILL)
    eventually(lambda: supervised_node.get_process_info("failover").state == "FATAL")

    sleeper.write_text(SLEEPER)

    eventually(lambda: supervised_node.get_process_info("failover").state == "RUNNING")


@pytest.mark.long
def test_shutdown_stops_servers_first_and_broker_and_watchdog_last(
    supervised_node: SupervisedNode,
) -> None:
    supervised_node.supervisord.terminate()
    supervised_node.supervisord.wait(20)

    text = (supervised_node.paths.log / "supervisord.log").read_text()
    stopped = re.findall(r"stopped: (\S+) \(", text)
    assert set(stopped[:3]) == {"acme", "gateway", "console"}
    assert stopped[-2:] == ["broker", "watchdog"]
    assert len(stopped) == 15
    assert "worker.killed" not in supervised_node.log()
    with pytest.raises(Exception, match="supervisord"):
        supervised_node.client.list_processes()


def test_step_down_is_requested_while_the_broker_is_still_running(
    supervised_node: SupervisedNode,
) -> None:
    broker = supervised_node.get_process_info("broker").pid
    alive: list[bool] = []

    def record_whether_broker_is_alive(_: StepDown) -> Reply:
        alive.append(broker in supervised_node.read_supervisord_child_pids())
        raise NotPrimaryError("this is no primary")

    supervised_node.broker.answers[StepDown] = record_whether_broker_is_alive
    # The watchdog must have registered first. The placeholders also stop faster than real programs,
    # so suspend one to slow the shutdown.
    eventually(lambda: supervised_node.broker.received_requests(WorkerHeartbeat))
    slow = supervised_node.get_process_info("roster-sync").pid
    os.kill(slow, signal.SIGSTOP)
    supervised_node.supervisord.terminate()
    eventually(lambda: alive)
    os.kill(slow, signal.SIGCONT)
    supervised_node.supervisord.wait(20)

    assert alive == [True]
    assert "supervisor.state_changed" in supervised_node.log()


def test_overdue_worker_is_not_killed_during_shutdown(supervised_node: SupervisedNode) -> None:
    """A worker's stop timeout deliberately exceeds its liveness deadline.

    This lets hooks finish.
    """
    slow = supervised_node.get_process_info("roster-sync")
    os.kill(slow.pid, signal.SIGSTOP)

    def report_overdue(_: ReportProcesses) -> Reply:
        line = OverdueProcess(instance="roster-sync", pid=slow.pid, boot_id="b", silent_ms=5000)
        return OverdueProcessesView(overdue=(line,))

    supervised_node.supervisord.terminate()
    eventually(lambda: _is_supervisord_stopping(supervised_node.client))
    supervised_node.broker.answers[ReportProcesses] = report_overdue
    assert_stays_true(lambda: slow.pid in supervised_node.read_supervisord_child_pids(), for_s=2.5)
    os.kill(slow.pid, signal.SIGCONT)
    supervised_node.supervisord.wait(20)
    assert "worker.killed" not in supervised_node.log()


def _is_supervisord_stopping(table: SupervisorClient) -> bool:
    try:
        table.list_processes()
    except SupervisorStoppingError:
        return True
    return False


def test_watchdog_exits_when_supervisord_is_killed(supervised_node: SupervisedNode) -> None:
    watchdog = supervised_node.get_process_info("watchdog").pid
    others = supervised_node.read_supervisord_child_pids() - {watchdog}
    supervised_node.supervisord.kill()
    supervised_node.supervisord.wait(PATIENCE_S)
    try:
        eventually(lambda: not is_process_running(watchdog))
    finally:
        for pid in others:
            os.kill(pid, signal.SIGKILL)

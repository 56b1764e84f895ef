"""Tests for a complete worker process, started the way supervisord starts it."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat
from broker.wire.processes.watchdog import ReportProcesses
from tests.support.polling import PATIENCE_S, accepts_connections, eventually
from tests.support.stub_broker import StubBroker

ROOT = Path(__file__).parents[3]
WORKER = """
import sys
from broker.wire.ids import Service
from workers.shared.loop import IterationResult, run_worker
class Loop:
    service, wake_events, period_ms = Service.HEARTBEAT, (), 100
    def run_iteration(self, context):
        {body}
        return IterationResult()
sys.exit(run_worker(lambda settings, paths: Loop()))
"""


def _start_worker(
    paths: Paths, body: str, *flags: str, name: str = "heartbeat-7"
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-c", WORKER.format(body=body), str(paths.settings), *flags],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=ROOT,
        env={**os.environ, "SUPERVISOR_PROCESS_NAME": name},
    )


def _wait_and_read_log(process: subprocess.Popen[bytes]) -> list[dict[str, Any]]:
    """Wait for the process to exit and return its log entries."""
    output, _ = process.communicate(timeout=20)
    return [msgspec.json.decode(line) for line in output.splitlines()]


@pytest.mark.long
def test_worker_sends_goodbye_and_exits_0_on_sigterm(paths: Paths) -> None:
    with StubBroker(paths, beat_every_ms=50) as broker:
        worker = _start_worker(paths, "pass")
        eventually(lambda: len(broker.received_requests(WorkerHeartbeat)) > 5)

        worker.send_signal(signal.SIGTERM)
        worker.wait(PATIENCE_S)

        assert worker.returncode == Exit.OK
        eventually(lambda: broker.received_requests(Goodbye) == [Goodbye(reason="stopping")])
        lines = _wait_and_read_log(worker)
        assert broker.registered_workers == []
    names = [line["event"] for line in lines]
    assert names == ["process.started", "process.ready", "process.stopping"]
    assert {line["worker"] for line in lines} == {"heartbeat-7"}


@pytest.mark.long
def test_manually_started_worker_gets_its_own_instance_name(paths: Paths) -> None:
    """Otherwise the broker would take it for a restart of the supervised worker."""
    with StubBroker(paths) as broker:
        by_hand = _start_worker(paths, "pass", "--once", name="")
        _wait_and_read_log(by_hand)
        (ready,) = broker.received_requests(RegisterWorker)
    assert by_hand.returncode == Exit.OK
    assert ready.instance == f"heartbeat-once-{by_hand.pid}"


def test_uncaught_exception_exits_1_and_logs_the_traceback(paths: Paths) -> None:
    with StubBroker(paths):
        worker = _start_worker(paths, "return 1 / 0", "--once")
        lines = _wait_and_read_log(worker)
    assert worker.returncode == Exit.FAILED
    assert lines[-1]["event"] == "process.crashed"
    assert "ZeroDivisionError" in lines[-1]["traceback"]


@pytest.mark.long
@pytest.mark.parametrize("state", ["present", "absent"])
def test_watchdog_with_once_flag_reports_processes_or_fails_without_supervisord(
    paths: Paths, state: str
) -> None:
    table = paths.home / "one.conf"
    table.write_text(
        f"[unix_http_server]\nfile={paths.supervisor_socket}\n"
        f"[supervisord]\nlogfile={paths.log}/s.log\npidfile={paths.run}/s.pid\n"
        "[rpcinterface:supervisor]\n"
        "supervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface\n"
        "[program:nap]\ncommand=sleep 1000\nstdout_logfile=NONE\nstderr_logfile=NONE\n"
    )
    program = str(Path(sys.executable).with_name("supervisord"))
    command = [program, "-n", "-c", str(table)] if state == "present" else ["sleep", "1000"]
    supervisord = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        with StubBroker(paths) as broker:
            if state == "present":
                eventually(lambda: accepts_connections(paths.supervisor_socket))
            watchdog = subprocess.run(
                [sys.executable, "-m", "workers.watchdog", str(paths.settings), "--once"],
                cwd=ROOT,
                timeout=20,
                check=False,
            )
            names = [ready.instance for ready in broker.received_requests(RegisterWorker)]
            reports = (
                eventually(lambda: broker.received_requests(ReportProcesses))
                if not watchdog.returncode
                else []
            )
    finally:
        supervisord.terminate()
        supervisord.wait(20)
    assert watchdog.returncode == (Exit.OK if state == "present" else Exit.FAILED)
    assert all(name.startswith("watchdog-once-") for name in names)
    assert [line.program for report in reports for line in report.processes] == (
        ["nap"] if state == "present" else []
    )

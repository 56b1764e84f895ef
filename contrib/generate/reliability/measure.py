"""Measure recovery and shutdown times on a real node with default settings.

Run this on an idle machine. Recovery is timed from the signal to the first reply.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from bench.standalone_broker import RawBrokerClient
from bench.startup_and_recovery import (
    certmesh,
    measure_broker_recovery_s,
    measure_worker_recovery_s,
    temporary_node_home,
    wait_until_program_is_stable,
)
from broker.common.runtime.paths import Paths
from broker.wire.ids import Service
from broker.wire.node import GetNode, ListWorkers, WorkersView
from contrib.generate.reliability import recovery_time_measurements
from contrib.generate.reliability.recovery_time_measurements import (
    MeasurementSummary,
    summarize_samples,
)
from tests.support.polling import eventually

WORKERS = ("heartbeat", "renewal-0", "roster-sync", "failover", "gateway", "approval", "console")
DEAD_AFTER_S = 15.0
"""The default of `broker.worker_dead_after`."""
SLACK_S = 3.0
HUNG_TIMEOUT_S = 60.0
ANSWER_MS = 200
HOOK_TIMEOUT_S = 150.0
HOOK = '#!/bin/sh\ntouch "{marker}"\nexec sleep 60\n'

Measurement = Callable[[Paths, int], Iterator[MeasurementSummary]]


def run_and_save_measurements(times: int, only: str = "") -> list[str]:
    """Run the measurements and save them. Return a message for each exceeded bound."""
    summaries: list[MeasurementSummary] = []
    with temporary_node_home() as paths:
        certmesh(paths, "up")
        for measurement in MEASUREMENTS:
            if measurement.__name__.strip("_").startswith(only):
                for summary in measurement(paths, times):
                    sys.stderr.write(
                        f"{summary.name}: median {summary.median} {summary.unit}, n={summary.n}\n"
                    )
                    summaries.append(summary)
    recovery_time_measurements.save_measurements(tuple(summaries))
    return [
        f"{summary.what}: {summary.median} {summary.unit} exceeds {summary.bound} {summary.unit}"
        for summary in summaries
        if not summary.is_within_bound
    ]


def _broker_killed(paths: Paths, times: int) -> Iterator[MeasurementSummary]:
    """Measure the time from a SIGKILL of the broker to the restarted broker's first reply."""
    took = [measure_broker_recovery_s(paths) for _ in range(times)]
    yield summarize_samples(
        "broker_kill_s", "SIGKILL of the broker until its first reply", took, 1.0
    )


def _workers_killed(paths: Paths, times: int) -> Iterator[MeasurementSummary]:
    """Measure how long workers take to recover from SIGKILL."""
    took = [
        measure_worker_recovery_s(paths, name)
        for name in WORKERS
        for _ in range(max(1, times // 4))
    ]
    yield summarize_samples(
        "worker_kill_s", "SIGKILL of a worker until it is ready again", took, 1.5
    )


def _worker_hung(paths: Paths, times: int) -> Iterator[MeasurementSummary]:
    """Measure how long it takes to replace a hung worker."""
    took = [_time_hung_worker_replacement(paths, "heartbeat") for _ in range(max(1, times // 7))]
    name = "SIGSTOP of a worker until its replacement is ready"
    yield summarize_samples("hung_worker_s", name, took, DEAD_AFTER_S + SLACK_S)


def _broker_hung(paths: Paths, times: int) -> Iterator[MeasurementSummary]:
    """Measure how long it takes to recover from a hung broker."""
    took = []
    for _ in range(max(1, times // 7)):
        wait_until_program_is_stable(paths, "broker")
        pid = _list_workers(paths).broker_pid
        began = time.perf_counter()
        os.kill(pid, signal.SIGSTOP)
        # A stopped broker cannot reply, so any reply comes from its replacement.
        eventually(lambda: _is_broker_responding(paths), within_s=HUNG_TIMEOUT_S)
        took.append(time.perf_counter() - began)
    name = "SIGSTOP of the broker until its replacement replies"
    yield summarize_samples("hung_broker_s", name, took, DEAD_AFTER_S + SLACK_S)


def _stopped(paths: Paths, times: int) -> Iterator[MeasurementSummary]:
    """Measure how long a graceful shutdown of the node takes."""
    took = [_measure_shutdown_and_restart_node(paths) for _ in range(max(1, times // 4))]
    yield summarize_samples("stop_s", "Graceful shutdown", took, 5.0)


def _stopped_during_hook(paths: Paths, times: int) -> Iterator[MeasurementSummary]:
    """Measure how long a graceful shutdown takes while a 60-second hook is running."""
    took = []
    for _ in range(max(1, times // 7)):
        with _start_slow_deploy_hook(paths):
            took.append(_measure_shutdown_and_restart_node(paths))
    name = "Graceful shutdown during a 60 s hook"
    yield summarize_samples("stop_with_hook_s", name, took, 10.0)


def _supervisord_killed(paths: Paths, times: int) -> Iterator[MeasurementSummary]:
    """SIGKILL supervisord, then time the exit of its children and the next `certmesh up`."""
    gone, again = [], []
    for _ in range(max(1, times // 4)):
        workers = _list_workers(paths)
        pids = [workers.broker_pid, *(w.pid for w in workers.workers if w.pid)]
        pids = [pid for pid in pids if pid != os.getpid()]  # this process is registered as a worker
        began = time.perf_counter()
        os.kill(int((paths.run / "supervisord.pid").read_text()), signal.SIGKILL)
        eventually(partial(_have_all_processes_exited, pids), within_s=20)
        gone.append(time.perf_counter() - began)
        began = time.perf_counter()
        certmesh(paths, "up")
        again.append(time.perf_counter() - began)
    yield summarize_samples(
        "orphans_gone_s", "SIGKILL of supervisord until its children exit", gone, 2.0
    )
    yield summarize_samples("up_again_s", "`certmesh up` after SIGKILL of supervisord", again, 5.0)


MEASUREMENTS: tuple[Measurement, ...] = (
    _broker_killed,
    _workers_killed,
    _worker_hung,
    _broker_hung,
    _stopped,
    _stopped_during_hook,
    _supervisord_killed,
)


def _time_hung_worker_replacement(paths: Paths, name: str) -> float:
    wait_until_program_is_stable(paths, name)
    client = RawBrokerClient(paths, Service.CONSOLE)
    pid = _find_ready_worker_pid(client, name)
    began = time.perf_counter()
    os.kill(pid, signal.SIGSTOP)
    eventually(
        lambda: _find_ready_worker_pid(client, name) not in {0, pid}, within_s=HUNG_TIMEOUT_S
    )
    took = time.perf_counter() - began
    client.close()
    return took


def _measure_shutdown_and_restart_node(paths: Paths) -> float:
    """Time a shutdown, then restart the node."""
    began = time.perf_counter()
    certmesh(paths, "down")
    took = time.perf_counter() - began
    certmesh(paths, "up")
    return took


@contextmanager
def _start_slow_deploy_hook(paths: Paths) -> Iterator[None]:
    """Start a 60-second deploy hook and yield once it is running."""
    hook, marker = paths.home / "hooks.d" / "deploy" / "slow", paths.home / "hook-began"
    hook.parent.mkdir(parents=True, exist_ok=True)
    hook.write_text(HOOK.format(marker=marker))
    hook.chmod(0o700)
    command = [sys.executable, "-m", "broker.cli", "--home", str(paths.home), "cert", "renew"]
    renewals: list[subprocess.Popen[bytes]] = []

    def hook_has_started() -> bool:
        # Renewals are limited to one per minute, so retry until one is accepted.
        if not renewals or renewals[-1].poll() is not None:
            renewals.append(
                subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            )
        return marker.exists()

    try:
        eventually(hook_has_started, within_s=HOOK_TIMEOUT_S)
        yield
    finally:
        marker.unlink(missing_ok=True)
        hook.unlink(missing_ok=True)
        for process in renewals:
            process.kill()
            process.wait()


def _list_workers(paths: Paths) -> WorkersView:
    client = RawBrokerClient(paths, Service.CONSOLE)
    try:
        return _request_worker_list(client)
    finally:
        client.close()


def _request_worker_list(client: RawBrokerClient) -> WorkersView:
    reply = client.ask(ListWorkers())
    if not isinstance(reply, WorkersView):
        raise TypeError(f"request failed: {reply}")
    return reply


def _find_ready_worker_pid(client: RawBrokerClient, name: str) -> int:
    ready = [
        w
        for w in _request_worker_list(client).workers
        if w.instance == name and w.liveness == "ready"
    ]
    return ready[0].pid if ready else 0


def _is_broker_responding(paths: Paths) -> bool:
    """Return whether a broker accepts a new client within `ANSWER_MS`."""
    try:
        client = RawBrokerClient(paths, Service.CONSOLE, timeout_ms=ANSWER_MS)
    except RuntimeError:
        return False
    client.ask(GetNode())
    client.close()
    return True


def _have_all_processes_exited(pids: list[int]) -> bool:
    return not any(_is_process_running(pid) for pid in pids)


def _is_process_running(pid: int) -> bool:
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    except FileNotFoundError:
        return False

"""Benchmark a node's start and stop, and its recovery from killed and hung processes."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import RawBrokerClient
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import load_settings
from broker.wire.ids import Service
from broker.wire.node import GetNode, ListWorkers, WorkersView

CERTMESH = [sys.executable, "-m", "broker.cli"]
STARTS = 3
KILLS = 5
WORKERS = ("heartbeat", "renewal-0", "roster-sync", "failover", "gateway", "approval", "console")
TIMEOUT_S = 30
STARTSECS_MS = 1000
"""Must match `startsecs` in supervisord.conf."""
SETTLED_S = 1.0
POLL_S = 0.05
RESTART_POLL_S = 0.002
ARGUMENTS = [
    *("init", "bench", "--node-name", "atlas", "--listen", "127.0.0.1", "--yes"),
    *("--enroll-port", "15742", "--mesh-port", "15743", "--json"),
    *("--setting", "listen.metrics=''"),
]


def measure() -> list[BenchmarkResult]:
    """Measure a node with default settings. The targets are the bounds of the fault matrix."""
    with temporary_node_home() as paths:
        starts_s = []
        stops_s = []
        for _ in range(STARTS):
            starts_s.append(_time_call_s(lambda: certmesh(paths, "up")))
            stops_s.append(_time_call_s(lambda: certmesh(paths, "down")))
        certmesh(paths, "up")
        broker_s = [measure_broker_recovery_s(paths) for _ in range(KILLS)]
        workers_s = [measure_worker_recovery_s(paths, name) for name in WORKERS]
        hung_s = measure_worker_recovery_s(paths, "heartbeat", signal.SIGSTOP)
    return [
        summarize_samples("start", starts_s, "s", at_most=5),
        summarize_samples("stop", stops_s, "s", at_most=5),
        summarize_samples("broker_restart", broker_s, "s", at_most=1),
        summarize_samples("worker_restart", workers_s, "s", at_most=1.5),
        summarize_samples("hung_worker_restart", [hung_s], "s", at_most=18),
    ]


@contextmanager
def temporary_node_home() -> Iterator[Paths]:
    """Create a mesh in a temporary directory. Stop and remove it on exit."""
    home = Path(tempfile.mkdtemp(prefix="cmp-", dir="/tmp"))
    environment = {**os.environ, "CERTMESH_HOME": str(home)}
    subprocess.run([*CERTMESH, *ARGUMENTS], env=environment, check=True, stdout=subprocess.DEVNULL)
    settings_file = home / "certmesh.toml"
    paths = resolve_node_paths(settings_file, load_settings(settings_file))
    try:
        yield paths
    finally:
        certmesh(paths, "down")
        shutil.rmtree(home, ignore_errors=True)


def certmesh(paths: Paths, *args: str) -> bytes:
    """Run a CLI command that must succeed, and return its output."""
    environment = {**os.environ, "CERTMESH_HOME": str(paths.home)}
    done = subprocess.run(
        [*CERTMESH, *args, "--json"], env=environment, check=True, capture_output=True
    )
    return done.stdout


def _time_call_s(act: Callable[[], object]) -> float:
    started = time.perf_counter()
    act()
    return time.perf_counter() - started


def measure_broker_recovery_s(paths: Paths) -> float:
    """Return seconds from SIGKILL of the broker to the first answered request."""
    wait_until_program_is_stable(paths, "broker")
    before = RawBrokerClient(paths, Service.CONSOLE)
    view = before.ask(ListWorkers())
    before.close()
    if not isinstance(view, WorkersView):
        raise TypeError(f"request failed: {view}")
    pid = view.broker_pid
    started = time.perf_counter()
    _send_signal(pid, signal.SIGKILL)
    client = RawBrokerClient(paths, Service.CONSOLE)
    client.ask(GetNode())
    took = time.perf_counter() - started
    client.close()
    return took


def measure_worker_recovery_s(paths: Paths, instance: str, number: int = signal.SIGKILL) -> float:
    """Return seconds from a signal to a worker until its replacement's READY."""
    wait_until_program_is_stable(paths, instance)
    client = RawBrokerClient(paths, Service.CONSOLE)
    pid = _get_ready_worker_pid(client, instance)
    started = time.perf_counter()
    _send_signal(pid, number)
    while _get_ready_worker_pid(client, instance) in {pid, 0}:
        if time.perf_counter() - started > TIMEOUT_S:
            raise TimeoutError(f"{instance} did not restart")
        threading.Event().wait(RESTART_POLL_S)
    took = time.perf_counter() - started
    client.close()
    return took


def wait_until_program_is_stable(paths: Paths, program: str) -> None:
    """Wait until supervisord has reported a program as RUNNING for one second.

    A program killed within `startsecs` of starting enters BACKOFF, and that delay would distort the
    recovery time.
    """
    client = RawBrokerClient(paths, Service.CONSOLE)
    pause = threading.Event()
    began = time.perf_counter()
    since: float | None = None
    while since is None or time.perf_counter() - since < SETTLED_S:
        if time.perf_counter() - began > TIMEOUT_S:
            raise TimeoutError(f"{program} did not stay running")
        if not _is_program_running(client, program):
            since = None
        elif since is None:
            since = time.perf_counter()
        pause.wait(POLL_S)
    client.close()


def _is_program_running(client: RawBrokerClient, program: str) -> bool:
    reply = client.ask(ListWorkers())
    if not isinstance(reply, WorkersView):
        raise TypeError(f"request failed: {reply}")
    if program == "broker":  # the broker is not in the worker list
        return reply.broker_uptime_ms >= STARTSECS_MS
    return any(
        w.instance == program and w.supervisor == "RUNNING" and w.liveness == "ready"
        for w in reply.workers
    )


def _send_signal(pid: int, number: int) -> None:
    # A worker that has not started has PID 0, and kill(0) would signal this process group.
    if pid <= 1:
        raise RuntimeError(f"refusing to kill PID {pid}")
    os.kill(pid, number)


def _get_ready_worker_pid(client: RawBrokerClient, instance: str) -> int:
    reply = client.ask(ListWorkers())
    if not isinstance(reply, WorkersView):
        raise TypeError(f"request failed: {reply}")
    found = [w.pid for w in reply.workers if w.instance == instance and w.liveness == "ready"]
    return found[0] if found else 0

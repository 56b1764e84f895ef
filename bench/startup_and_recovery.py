"""Benchmark node startup, recovery from SIGKILL, and CLI startup."""

import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import RawBrokerClient, append_members_to_ledger
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.settings.loading import load_settings
from broker.wire.ids import Service
from broker.wire.node import GetNode, ListWorkers, WorkersView

CERTMESH = [sys.executable, "-m", "broker.cli"]
STARTS = 3
KILLS = 5
MEMBERS = 100_000
TIMEOUT_S = 30
STARTSECS_MS = 1000
"""Must match `startsecs` in supervisord.conf."""
SETTLED_S = 1.0
POLL_S = 0.05
ARGUMENTS = [
    *("init", "bench", "--node-name", "atlas", "--listen", "127.0.0.1", "--yes"),
    *("--enroll-port", "15742", "--mesh-port", "15743", "--json"),
    *("--setting", "discovery.mdns=false", "--setting", "log.level='warning'"),
    *("--setting", "listen.metrics=''"),
]


def measure_startup_and_recovery() -> list[BenchmarkResult]:
    with temporary_node_home() as paths:
        starts, stop_ratios = [], []
        for _ in range(STARTS):
            starts.append(_time_call_s(lambda: certmesh(paths, "up")))
            stop_ratios.append(_time_call_s(lambda: certmesh(paths, "down")) / starts[-1])
        append_members_to_ledger(paths, MEMBERS, due=False)
        certmesh(paths, "up")
        broker_recovery_s = [measure_broker_recovery_s(paths) for _ in range(KILLS)]
        worker_recovery_s = [measure_worker_recovery_s(paths, "heartbeat") for _ in range(KILLS)]
        certmesh(paths, "down")
    note = f"{MEMBERS} members"
    return [
        summarize_samples("up_to_ready_s", starts, unit="s", better="lower", target=1.5),
        summarize_samples("down_to_up_ratio", stop_ratios, unit="ratio", better="lower", target=1),
        summarize_samples(
            "broker_recovery_s", broker_recovery_s, unit="s", better="lower", target=0.4, note=note
        ),
        summarize_samples(
            "worker_recovery_s", worker_recovery_s, unit="s", better="lower", target=0.12
        ),
        summarize_samples(
            "cli_help_ms", _time_cli_help_ms(), unit="ms", better="lower", target=100
        ),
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
    _send_sigkill(pid)
    client = RawBrokerClient(paths, Service.CONSOLE)
    client.ask(GetNode())
    took = time.perf_counter() - started
    client.close()
    return took


def measure_worker_recovery_s(paths: Paths, instance: str) -> float:
    """Return seconds from SIGKILL of a worker to its next READY."""
    wait_until_program_is_stable(paths, instance)
    client = RawBrokerClient(paths, Service.CONSOLE)
    pid = _get_ready_worker_pid(client, instance)
    started = time.perf_counter()
    _send_sigkill(pid)
    while _get_ready_worker_pid(client, instance) in {pid, 0}:
        if time.perf_counter() - started > TIMEOUT_S:
            raise TimeoutError(f"{instance} did not restart")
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


def _send_sigkill(pid: int) -> None:
    # A worker that has not started has PID 0, and kill(0) would signal this process group.
    if pid <= 1:
        raise RuntimeError(f"refusing to kill PID {pid}")
    os.kill(pid, signal.SIGKILL)


def _get_ready_worker_pid(client: RawBrokerClient, instance: str) -> int:
    reply = client.ask(ListWorkers())
    if not isinstance(reply, WorkersView):
        raise TypeError(f"request failed: {reply}")
    found = [w.pid for w in reply.workers if w.instance == instance and w.liveness == "ready"]
    return found[0] if found else 0


def _time_cli_help_ms() -> list[float]:
    certmesh = Path(sys.executable).parent / "certmesh"
    command = [str(certmesh), "--help"] if certmesh.exists() else [*CERTMESH, "--help"]
    times = []
    for _ in range(8):
        started = time.perf_counter()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        times.append((time.perf_counter() - started) * 1000)
    return [*times[1:6], statistics.median(times[1:])]

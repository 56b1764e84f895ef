"""Benchmark how the cost of `doctor` and of a renewal grows with the number of containers."""

import os
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from bench.report import BenchmarkResult, summarize_samples
from broker.common.runtime.exit_codes import Exit
from tests.support.packaging.debian_package import install_certmesh
from tests.system.packaging import debian_host, engines
from tests.system.packaging.deployment_site import Site

FEW, MANY, SERVICES = 6, 40, 3
SETTLE_S, IDLE_S = 45, 85
"""The node inspects a restarted container at its next check, which is not a command's cost."""
COMMANDS = {"doctor": "doctor", "renewal": "cert renew {label}"}
SMALL_IMAGE = "tar -cC /srv/image bin | docker import -c 'ENV PATH=/bin' - small"
RUN = "docker run -d --pull never --network none --stop-timeout 0"


class Cost(NamedTuple):
    """What one command took. Each call of the engine is a transient unit."""

    calls: int
    seconds: float


def measure() -> list[BenchmarkResult]:
    """Run both commands on a packaged node with Docker, in turns with few and many containers."""
    if os.geteuid() != 0:
        sys.stderr.write("skipped: Docker's test machine requires root\n")
        return []
    try:
        with tempfile.TemporaryDirectory() as work, debian_host.boot_host(Path(work)) as host:
            site = Site(host)
            _set_up(site)
            # Each round renews another service, because the CA limits the renewals of one.
            rounds = [_measure_round(site, f"web{number}") for number in range(SERVICES)]
            idle = _measure_idle_calls(site)
    except (AssertionError, pytest.skip.Exception) as error:
        raise RuntimeError(str(error)) from error
    return [idle] + [
        result
        for name in COMMANDS
        for result in _summarize(name, [(few[name], many[name]) for few, many in rounds])
    ]


def _set_up(site: Site) -> None:
    engines.install(site, "docker")
    install_certmesh(site.host)
    site.shell("certmesh init home --listen 127.0.0.2 </dev/null; certmesh up --timeout 3m")
    site.shell(SMALL_IMAGE)
    for number in range(SERVICES):
        label, port = f"web{number}", 8440 + number
        files = f"/etc/ssl/certmesh/{label}"
        engines.create(site, "docker", label, port, f"-v {files}:{files}:ro")
        add = f"cert add {label} --name {label}.home.arpa --container {label} --probe {port}"
        # The node inspects a restarted container every five seconds until this wait is over.
        site.shell(f"CERTMESH_OPERATOR=ann certmesh {add} --probe-wait 20s </dev/null")
    _settle(site, f"for _ in $(seq {FEW - SERVICES}); do {RUN} small sleep 1d; done")


def _measure_round(site: Site, label: str) -> tuple[dict[str, Cost], dict[str, Cost]]:
    few = {name: _run(site, line.format(label=label)) for name, line in COMMANDS.items()}
    _settle(site, f"for _ in $(seq {MANY - FEW}); do {RUN} --label extra small sleep 1d; done")
    many = {name: _run(site, line.format(label=label)) for name, line in COMMANDS.items()}
    _settle(site, "docker rm -f $(docker ps -q --filter label=extra)")
    return few, many


def _settle(site: Site, script: str) -> None:
    """Run a script while the node's next check passes."""
    site.shell(f"sleep {SETTLE_S} & {script}; wait")


def _measure_idle_calls(site: Site) -> BenchmarkResult:
    before = _count_engine_calls(site)
    threading.Event().wait(IDLE_S)
    calls = [float(_count_engine_calls(site) - before)]
    note = f"by an idle node in {IDLE_S} s"
    return summarize_samples(
        "containers_idle_calls", calls, unit="calls", better="lower", target=0, note=note
    )


def _run(site: Site, line: str) -> Cost:
    calls, started = _count_engine_calls(site), time.monotonic()
    done = site.host.run("certmesh", *line.split())
    seconds = time.monotonic() - started
    calls = _count_engine_calls(site) - calls
    if done.returncode not in {Exit.OK, Exit.ATTENTION} or not calls:
        raise RuntimeError(f"{line}, with {calls} engine calls: {done.stdout}{done.stderr}")
    return Cost(calls, seconds)


def _count_engine_calls(site: Site) -> int:
    lines = site.shell("journalctl --sync; journalctl --output=cat _PID=1").splitlines()
    return sum(one.startswith("Starting") and "deployment (docker)" in one for one in lines)


def _summarize(name: str, pairs: list[tuple[Cost, Cost]]) -> list[BenchmarkResult]:
    ratio = f"{MANY} containers, relative to {FEW}"
    absolute = f"{MANY} containers, of which {SERVICES} have a certificate"
    return [
        summarize_samples(
            f"containers_{name}_{what}", values, unit=unit, better="lower", target=limit, note=note
        )
        for what, values, unit, limit, note in (
            ("calls_ratio", [b.calls / a.calls for a, b in pairs], "ratio", 1.2, ratio),
            ("time_ratio", [b.seconds / a.seconds for a, b in pairs], "ratio", 1.5, ratio),
            ("calls", [float(b.calls) for _, b in pairs], "calls", None, absolute),
            ("s", [b.seconds for _, b in pairs], "s", None, absolute),
        )
    ]

"""Benchmark CA-initiated (push) renewal of simulated members, with real TLS and keys.

All members are due for renewal, and rates are sampled in windows while renewal continues. The
members, broker and workers share this machine's cores.
"""

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import run_broker_process, temporary_mesh_home
from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths
from broker.wire.node import Membership
from tests.support.workers.fake_members import FakeMembers, MemberBehavior

MEMBERS = 1_000
WINDOWS = 5
WINDOW_S = 2.0
SETTLED = 20
"""Renewals per worker before the first window, so that all processes have started."""

STARTED_S = 60.0
POLL_S = 0.01
LATENCY = MemberBehavior(latency_ms=50)
SECTION = "[renewal]\n"


@dataclass
class PushRenewalBenchmark:
    """A CA that runs without supervisord, and the simulated members that it renews."""

    paths: Paths
    base_settings: str
    members: FakeMembers

    def measure_renewal_rates(self, workers: int) -> list[float]:
        """Return renewals per second in each window, using the given number of workers."""
        self._write_concurrency_limit_setting()
        self._make_all_members_due_for_renewal()
        with run_broker_process(self.paths), _run_renewal_workers(self.paths, workers):
            began = time.perf_counter()
            before = self._count_renewals()
            while self._count_renewals() < before + SETTLED * workers:
                if time.perf_counter() - began > STARTED_S:
                    raise TimeoutError("push renewal did not start")
                _sleep(POLL_S)
            return [self._sample_renewal_rate() for _ in range(WINDOWS)]

    def _sample_renewal_rate(self) -> float:
        began = time.perf_counter()
        before = self._count_renewals()
        _sleep(WINDOW_S)
        return (self._count_renewals() - before) / (time.perf_counter() - began)

    def _count_renewals(self) -> int:
        return sum(len(member.installed) for member in self.members.members.values())

    def _write_concurrency_limit_setting(self) -> None:
        assert self.base_settings.count(SECTION) == 1
        wanted = f'{SECTION}check_every = "1s"\nin_flight = 1\n'
        self.paths.settings.write_text(self.base_settings.replace(SECTION, wanted))

    def _make_all_members_due_for_renewal(self) -> None:
        """Make every member due by editing the tables, without changing the journal."""
        with contextlib.closing(sqlite3.connect(self.paths.ledger)) as ledger:
            members = "SELECT current_serial FROM members WHERE host GLOB 'm[0-9]*'"
            due = {"due": wall_clock_s() - 1}
            ledger.execute("UPDATE members SET renew_at = :due WHERE host GLOB 'm[0-9]*'", due)
            ledger.execute(
                f"UPDATE certificates SET renew_at = :due WHERE serial IN ({members})",  # noqa: S608 (constant subquery)
                due,
            )
            ledger.commit()


def measure() -> list[BenchmarkResult]:
    """Measure how the rate grows with the workers, if each waits for one slow member at a time."""
    with temporary_mesh_home() as paths:
        membership = msgspec.json.decode(paths.membership.read_bytes(), type=Membership)
        root = x509.load_pem_x509_certificate(membership.root_pem.encode())
        base_settings = paths.settings.read_text()
        with FakeMembers(root.public_bytes(Encoding.DER), lambda _: LATENCY) as members:
            with run_broker_process(paths):
                # One iteration obtains the node's own certificate, needed to call members.
                subprocess.run(
                    [*_renewal_worker_command(paths), "--once"],
                    stdout=subprocess.DEVNULL,
                    check=True,
                )
                members.join(paths, [f"m{number:05d}" for number in range(MEMBERS)])
            mesh = PushRenewalBenchmark(paths, base_settings, members)
            one = mesh.measure_renewal_rates(1)
            four = mesh.measure_renewal_rates(4)
    ratios = [more / less for less, more in zip(one, four, strict=True)]
    return [summarize_samples("four_workers_ratio", ratios, "", at_least=3.5)]


@contextlib.contextmanager
def _run_renewal_workers(paths: Paths, count: int) -> Iterator[None]:
    """Run renewal workers without supervisord."""
    processes = [
        subprocess.Popen(
            _renewal_worker_command(paths),
            stdout=subprocess.DEVNULL,
            env={**os.environ, "SUPERVISOR_PROCESS_NAME": f"renewal-{number}"},
        )
        for number in range(count)
    ]
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGTERM)
        for process in processes:
            process.wait(20)


def _renewal_worker_command(paths: Paths) -> list[str]:
    return [sys.executable, "-m", "workers.renewal", str(paths.settings), "--foreground"]


def _sleep(seconds: float) -> None:
    threading.Event().wait(seconds)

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
from tests.support.workers.fake_members import GOOD, HUNG, FakeMembers, MemberBehavior

MEMBERS = 10_000
WINDOWS = 5
WINDOW_S = 2.0
SETTLED = 20
"""Renewals per worker before the first window, so that all processes have started."""

HUNG_SETTLED_S = 12.0
"""Longer than the timeout for a hung member, so that the number of blocked slots is stable."""

STARTED_S = 60.0
POLL_S = 0.01
LATENCY = MemberBehavior(latency_ms=50)
IN_FLIGHT = 8
SECTION = "[renewal]\n"


@dataclass
class MemberBehaviorSelector:
    """Selects each simulated member's behavior for the current run."""

    usual: MemberBehavior = GOOD
    hung_every: int = 0

    def __call__(self, host: str) -> MemberBehavior:
        is_hung = self.hung_every and int(host[1:]) % self.hung_every == 0
        return HUNG if is_hung else self.usual


@dataclass
class PushRenewalBenchmark:
    """A CA that runs without supervisord, and the simulated members that it renews."""

    paths: Paths
    base_settings: str
    members: FakeMembers
    behaviors: MemberBehaviorSelector

    def measure_renewal_rates(
        self, workers: int, *, in_flight: int = IN_FLIGHT, settle_s: float = 0.0
    ) -> list[float]:
        """Return renewals per second in each window, using the given number of workers."""
        self._write_concurrency_limit_setting(in_flight)
        self._make_all_members_due_for_renewal()
        with run_broker_process(self.paths), _run_renewal_workers(self.paths, workers):
            began, before = time.perf_counter(), self._count_renewals()
            while self._count_renewals() < before + SETTLED * workers:
                if time.perf_counter() - began > STARTED_S:
                    raise TimeoutError("push renewal did not start")
                _sleep(POLL_S)
            _sleep(settle_s)
            return [self._sample_renewal_rate() for _ in range(WINDOWS)]

    def time_renewing_all_members_s(self, workers: int) -> float:
        """Return the time to renew every member, including process startup."""
        self._write_concurrency_limit_setting(IN_FLIGHT)
        self._make_all_members_due_for_renewal()
        wanted = self._count_renewals() + len(self.members.members)
        began = time.perf_counter()
        with run_broker_process(self.paths), _run_renewal_workers(self.paths, workers):
            while self._count_renewals() < wanted:
                if time.perf_counter() - began > 10 * STARTED_S:
                    raise TimeoutError("push renewal did not finish")
                _sleep(POLL_S)
            return time.perf_counter() - began

    def _sample_renewal_rate(self) -> float:
        began, before = time.perf_counter(), self._count_renewals()
        _sleep(WINDOW_S)
        return (self._count_renewals() - before) / (time.perf_counter() - began)

    def _count_renewals(self) -> int:
        return sum(len(member.installed) for member in self.members.members.values())

    def _write_concurrency_limit_setting(self, in_flight: int) -> None:
        assert self.base_settings.count(SECTION) == 1
        wanted = f'{SECTION}check_every = "1s"\nin_flight = {in_flight}\n'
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


def measure_push_renewal() -> list[BenchmarkResult]:
    """Measure rates with one, two and four workers, and with slow and hung members."""
    behaviors = MemberBehaviorSelector()
    with temporary_mesh_home() as paths:
        membership = msgspec.json.decode(paths.membership.read_bytes(), type=Membership)
        root = x509.load_pem_x509_certificate(membership.root_pem.encode())
        base_settings = paths.settings.read_text()
        with FakeMembers(root.public_bytes(Encoding.DER), behaviors) as members:
            with run_broker_process(paths):
                # One iteration obtains the node's own certificate, needed to call members.
                subprocess.run(
                    [*_renewal_worker_command(paths), "--once"],
                    stdout=subprocess.DEVNULL,
                    check=True,
                )
                members.join(paths, [f"m{number:05d}" for number in range(MEMBERS)])
            mesh = PushRenewalBenchmark(paths, base_settings, members, behaviors)
            return [
                *_measure_renewal_rate_by_worker_count(mesh),
                *_measure_renewal_rate_with_slow_members(mesh),
                *_measure_renewal_rate_with_hung_members(mesh),
                _measure_renewing_all_members(mesh),
            ]


def _measure_renewal_rate_by_worker_count(mesh: PushRenewalBenchmark) -> list[BenchmarkResult]:
    rates = {count: mesh.measure_renewal_rates(count) for count in (1, 2, 4)}
    return [
        summarize_samples(
            f"sweep_{count}_workers_per_s",
            found,
            unit="1/s",
            better="higher",
            note=f"{os.cpu_count()} cores shared by members, broker and workers",
        )
        for count, found in rates.items()
    ]


def _measure_renewal_rate_with_slow_members(mesh: PushRenewalBenchmark) -> list[BenchmarkResult]:
    """Measure how the renewal rate scales with workers and concurrent calls for slow members."""
    mesh.behaviors.usual = LATENCY
    one, four = (
        mesh.measure_renewal_rates(1, in_flight=1),
        mesh.measure_renewal_rates(4, in_flight=1),
    )
    many = mesh.measure_renewal_rates(1)
    mesh.behaviors.usual = GOOD
    ratios = [more / less for less, more in zip(one, four, strict=True)]
    return [
        summarize_samples(
            "sweep_latency_4_vs_1",
            ratios,
            unit="x",
            better="higher",
            target=3.5,
            note=f"50 ms latency, one in flight: {_compute_mean(one):.1f} -> "
            f"{_compute_mean(four):.1f}",
        ),
        summarize_samples(
            "sweep_latency_in_flight_8_vs_1",
            [more / less for less, more in zip(one, many, strict=True)],
            unit="x",
            better="higher",
            note="one worker, eight members in flight",
        ),
    ]


def _measure_renewal_rate_with_hung_members(mesh: PushRenewalBenchmark) -> list[BenchmarkResult]:
    healthy = mesh.measure_renewal_rates(4, settle_s=HUNG_SETTLED_S)
    mesh.behaviors.hung_every = 100
    hung = mesh.measure_renewal_rates(4, settle_s=HUNG_SETTLED_S)
    mesh.behaviors.hung_every = 0
    return [
        summarize_samples(
            "sweep_1_percent_hung",
            [less / more for less, more in zip(hung, healthy, strict=True)],
            unit="x",
            better="higher",
            target=0.9,
            note=f"four workers: {_compute_mean(healthy):.0f} -> {_compute_mean(hung):.0f} "
            "members/s",
        )
    ]


def _measure_renewing_all_members(mesh: PushRenewalBenchmark) -> BenchmarkResult:
    took = mesh.time_renewing_all_members_s(4)
    return summarize_samples(
        "sweep_10k_s", [took], unit="s", better="lower", note="four workers, all members"
    )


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


def _compute_mean(values: list[float]) -> float:
    return sum(values) / len(values)

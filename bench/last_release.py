"""Compare idle cost, renewal rate and failover time with those of the last release, in one run."""

import contextlib
import platform
import statistics
import sys
import threading
from collections.abc import Sequence

from bench import baseline, copy_transfer, failover
from bench.gateway_mtls_throughput import CONNECTIONS, open_member_connections
from bench.https_load_generator import measure_requests_per_s
from bench.loopback_nodes import PORTS, BenchNode, running_primary_and_member
from bench.process_usage import live_processes_cpu_time_s, read_process_tree_pss_mb
from bench.report import BenchmarkResult, summarize_samples
from bench.resource_usage import SAMPLE_S, WARM_UP_S
from bench.step_ca_renewal import make_renewal_body

BATCHES, RENEWALS, MESH_PORT = 24, 3, int(PORTS[1])
TURNS = ((0, 1) * 4, (1, 0) * 4)
"""Each member renews in four turns only, because it is throttled beyond 16 certificates."""
MEMORY_RATIO_MAX, RATE_RATIO_MIN = 1.05, 0.9
UNTHROTTLED = 'renewal.attempt_every="0s"'


def compare() -> list[BenchmarkResult]:
    """Run a primary and a member of each release at the same time, on the same Python.

    The current member keeps copies of the backup, as in any new mesh.
    """
    with (
        baseline.install() as python,
        running_primary_and_member(UNTHROTTLED, python=python, network="127.0.1") as old,
        running_primary_and_member(UNTHROTTLED) as new,
    ):
        copy_transfer.wait_for_first_copy(new[1])
        return [*_compare_idle_cost(new, old), *_compare_renewals(new[0], old[0])]


def compare_failover() -> list[BenchmarkResult]:
    """Run one mesh at a time, in the order new, old, old, new, so that a drift in load cancels."""
    with baseline.install() as python:
        new = failover.measure_outages_s(sys.executable)
        old = failover.measure_outages_s(python) + failover.measure_outages_s(python)
        new += failover.measure_outages_s(sys.executable)
    return [_divide("failover", new, old, "s")]


def _compare_idle_cost(new: Sequence[BenchNode], old: Sequence[BenchNode]) -> list[BenchmarkResult]:
    pids = [node.read_supervisord_pid() for node in (*new, *old)]
    threading.Event().wait(WARM_UP_S)
    before_s = {pid: live_processes_cpu_time_s(pid) for pid in pids}
    threading.Event().wait(SAMPLE_S)
    cpu = {pid: (live_processes_cpu_time_s(pid) - before_s[pid]) / SAMPLE_S * 100 for pid in pids}
    pss = {pid: read_process_tree_pss_mb(pid) for pid in pids}
    return [
        _divide(f"{role}_{name}", [used[new_pid]], [used[old_pid]], unit, target=target)
        for name, used, unit, target in (
            ("pss", pss, "MB", MEMORY_RATIO_MAX),
            ("rest_cpu", cpu, "percent of a core", None),
        )
        for role, new_pid, old_pid in zip(("node", "member"), pids[:2], pids[2:], strict=True)
    ]


def _compare_renewals(*primaries: BenchNode) -> list[BenchmarkResult]:
    """Renew in short alternating rounds, so that other load slows both releases alike."""
    members = [node.enroll_stand_in_members(CONNECTIONS * BATCHES) for node in primaries]
    rates: tuple[list[float], list[float]] = [], []
    cpu_ms: tuple[list[float], list[float]] = [], []
    for number in range(BATCHES):
        batches = [enrolled[number::BATCHES] for enrolled in members]
        with contextlib.ExitStack() as stack:
            callers = [
                stack.enter_context(
                    open_member_connections(node.paths, batch, number, (node.address, MESH_PORT))
                )
                for node, batch in zip(primaries, batches, strict=True)
            ]
            for side in TURNS[number % 2]:
                pid, batch = primaries[side].read_supervisord_pid(), batches[side]
                bodies = [[make_renewal_body(one.host) for _ in range(RENEWALS)] for one in batch]
                before_s = live_processes_cpu_time_s(pid)
                rates[side].append(measure_requests_per_s(callers[side], "/v1/renew", bodies))
                used_s = live_processes_cpu_time_s(pid) - before_s
                cpu_ms[side].append(used_s * 1000 / (CONNECTIONS * RENEWALS))
    return [
        _divide("renewals", *rates, "per second", target=RATE_RATIO_MIN, better="higher"),
        _divide("renewal_cpu", *cpu_ms, "ms"),
    ]


def _divide(
    name: str,
    new: Sequence[float],
    old: Sequence[float],
    unit: str,
    *,
    target: float | None = None,
    better: str = "lower",
) -> BenchmarkResult:
    ratios = [now / before for now, before in zip(new, old, strict=True)]
    note = (
        f"{statistics.median(new):.3g} {unit}, against {statistics.median(old):.3g} "
        f"for `{baseline.LAST_RELEASE}`; Python {platform.python_version()}"
    )
    return summarize_samples(
        f"{name}_vs_baseline", ratios, unit="ratio", better=better, target=target, note=note
    )

"""Benchmark a timer member: the CPU time of a run, and the memory that it uses between runs."""

import contextlib
import os
import resource
from pathlib import Path
from unittest import mock

from bench.loopback_nodes import BenchNode, primary_with_one_member_at_a_time
from bench.process_usage import read_process_tree_pss_mb
from bench.report import BenchmarkResult, summarize_samples

RUNS = 5


def measure_timer_member() -> list[BenchmarkResult]:
    """Measure `certmesh sync` with nothing to do and with bytecode cached, as it is installed."""
    cpu_s, left_mb = [], []
    with mock.patch.dict(os.environ):
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        with primary_with_one_member_at_a_time() as (_, members):
            node = next(members)
            node.certmesh("down")
            node.certmesh("sync")
            for _ in range(RUNS):
                before_s = _read_children_cpu_time_s()
                answer = node.certmesh("sync")
                cpu_s.append(_read_children_cpu_time_s() - before_s)
                left_mb.append(_read_node_pss_mb(node))
                if not answer["ran"] or answer["updated"] or answer["attention"]:
                    raise RuntimeError(f"expected a run with nothing to do: {answer}")
    return [
        summarize_samples(
            "timer_run_cpu_s", cpu_s, unit="s", better="lower", target=1, note="all processes"
        ),
        summarize_samples(
            "timer_idle_pss_mb", left_mb, unit="MB", better="lower", target=0, note="between runs"
        ),
    ]


def _read_children_cpu_time_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _read_node_pss_mb(node: BenchNode) -> float:
    """Return the memory of the processes whose command line names the node's home."""
    total_mb = 0.0
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if bytes(node.paths.home) in file.read_bytes():
                total_mb += read_process_tree_pss_mb(int(file.parent.name))
    return total_mb

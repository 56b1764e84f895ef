"""Benchmark the CPU time of a timer member's run."""

from bench.loopback_nodes import primary_with_one_member_at_a_time
from bench.process_usage import read_children_cpu_time_s
from bench.report import BenchmarkResult, summarize_samples

RUNS = 5


def measure() -> list[BenchmarkResult]:
    """Measure `certmesh sync` with nothing to do."""
    cpu_s = []
    with primary_with_one_member_at_a_time() as (_, members):
        node = next(members)
        node.certmesh("down")
        node.certmesh("sync")
        for _ in range(RUNS):
            before_s = read_children_cpu_time_s()
            answer = node.certmesh("sync")
            cpu_s.append(read_children_cpu_time_s() - before_s)
            if not answer["ran"] or answer["updated"] or answer["attention"]:
                raise RuntimeError(f"expected a run with nothing to do: {answer}")
    return [summarize_samples("timer_run_cpu", cpu_s, "s")]

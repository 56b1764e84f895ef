"""Benchmark the memory, CPU time, wake-ups and disk writes of an idle primary and member."""

import threading

from bench.loopback_nodes import BenchNode, running_primary_and_member
from bench.process_usage import (
    count_thread_wakeups,
    live_processes_cpu_time_s,
    private_memory_by_process_mb,
    read_disk_writes_mb,
    read_process_tree_pss_mb,
    total_cpu_time_s,
)
from bench.report import BenchmarkResult, summarize_samples

WARM_UP_S = 40.0
"""Long enough for the first heartbeats, CRLs and bundles to arrive, and for both nodes to idle."""
SAMPLE_S = 60.0
SAMPLES = 3
DAY_S = 86_400
IDLE_FIGURES = (
    ("rest_cpu_percent", live_processes_cpu_time_s, 100, "%", "share of one core"),
    (
        "rest_wakeups_per_s",
        count_thread_wakeups,
        1,
        "1/s",
        "voluntary context switches",
    ),
    ("rest_written_mb", read_disk_writes_mb, DAY_S, "MB", "per day, between ten-minute saves"),
)
"""The name, the counter, the factor applied to its increase per second, the unit and a note."""
TARGETS = {
    "rest_cpu_percent": 0.6,
    "rest_wakeups_per_s": 25,
    "rest_written_mb": 10,
    "member_rest_cpu_percent": 0.4,
    "member_rest_written_mb": 3,
    "node_pss_mb": 166,
    "member_pss_mb": 151,
}


def measure_node_resource_usage() -> list[BenchmarkResult]:
    """Measure the resource usage of a primary and a plain member, both with default timers."""
    samples: dict[tuple[str, str, str], list[float]] = {}
    with running_primary_and_member() as nodes:
        primary, member = map(_read_supervisord_pid, nodes)
        samples["start_cpu_s", "s", "member"] = [total_cpu_time_s(member)]
        threading.Event().wait(WARM_UP_S)
        counters = [
            ((prefix + name, unit, note), read, pid, factor)
            for prefix, pid in (("", primary), ("member_", member))
            for name, read, factor, unit, note in IDLE_FIGURES
        ]
        for _ in range(SAMPLES):
            before = [read(pid) for _, read, pid, _ in counters]
            threading.Event().wait(SAMPLE_S)
            for (key, read, pid, factor), start in zip(counters, before, strict=True):
                samples.setdefault(key, []).append((read(pid) - start) / SAMPLE_S * factor)
        for name, pid in (("node_pss_mb", primary), ("member_pss_mb", member)):
            samples[name, "MB", _describe_private_memory(pid)] = [read_process_tree_pss_mb(pid)]
    return [
        summarize_samples(
            name, values, unit=unit, better="lower", target=TARGETS.get(name), note=note
        )
        for (name, unit, note), values in samples.items()
    ]


def _describe_private_memory(supervisor: int) -> str:
    """Describe the private memory of each process."""
    own = ", ".join(f"{name} {size:.0f}" for name, size in private_memory_by_process_mb(supervisor))
    return f"private MB: {own}"


def _read_supervisord_pid(node: BenchNode) -> int:
    return int((node.paths.run / "supervisord.pid").read_text())

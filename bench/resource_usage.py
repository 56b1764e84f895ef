"""Benchmark the memory, CPU time, wake-ups and disk writes of an idle primary and member."""

import platform
import sys
import threading
from collections.abc import Callable, Sequence

from bench.gateway_mtls_throughput import open_member_connections
from bench.https_load_generator import measure_requests_per_s
from bench.loopback_nodes import (
    PORTS,
    BenchNode,
    hand_over,
    running_primary_and_member,
)
from bench.process_usage import (
    count_thread_wakeups,
    live_processes_cpu_time_s,
    private_memory_by_process_mb,
    read_disk_writes_mb,
    read_process_tree_pss_mb,
    total_cpu_time_s,
)
from bench.report import BenchmarkResult, summarize_samples
from bench.step_ca_renewal import make_renewal_body
from broker.server.engine.peers.presence import RESAVE_INTERVAL_MS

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
PRIMARY_PSS_MB, MEMBER_PSS_MB = (120, 115) if sys.version_info >= (3, 12) else (172, 157)
TARGETS = {
    "rest_wakeups_per_s": 25,
    "rest_written_mb": 10,
    "member_rest_written_mb": 3,
    "node_pss_mb": PRIMARY_PSS_MB,
    "member_pss_mb": MEMBER_PSS_MB,
    "renewed_node_pss_mb": PRIMARY_PSS_MB,
    "renewed_member_pss_mb": MEMBER_PSS_MB,
    "handover_pss_ratio": 0.7 if sys.version_info >= (3, 12) else 1,
    "handover_node_written_mb": 10,
}
HOSTS, RENEWALS_PER_HOST, OWN_RENEWALS = 30, 10, 2
"""A day's renewals for 200 hosts with one-day certificates, which are renewed every 16 hours."""
Samples = dict[tuple[str, str, str], list[float]]
"""The values of each figure, by its name, unit and note."""


def measure_node_resource_usage() -> list[BenchmarkResult]:
    """Measure the resource usage of a primary and a plain member, both with default timers."""
    samples: Samples = {}
    with running_primary_and_member() as nodes:
        primary, member = (node.read_supervisord_pid() for node in nodes)
        samples["start_cpu_s", "s", "member"] = [total_cpu_time_s(member)]
        threading.Event().wait(WARM_UP_S)
        counters = [
            ((prefix + name, unit, note), read, pid, factor)
            for prefix, pid in (("", primary), ("member_", member))
            for name, read, factor, unit, note in IDLE_FIGURES
        ]
        for _ in range(SAMPLES):
            _sample_counters(samples, counters, SAMPLE_S)
        _sample_memory(samples, node_pss_mb=primary, member_pss_mb=member)
    return _summarize(samples)


def measure_usage_after_renewals_and_handover() -> list[BenchmarkResult]:
    """Check that the figures last: renew for a day, make the member a standby, and hand over.

    The pair is then watched for one whole interval between the saves of last-seen times. Backups
    are off, because the day's one backup would be extrapolated as one in every interval.

    A node with a standby runs more code than one without, so the memory after the handover is
    compared with that of a pair that went through the same without heap sharing.
    """
    samples: Samples = {}
    settings = ('renewal.attempt_every="0s"', 'backup.every="0s"')
    with running_primary_and_member(*settings, "pool.share_memory=false") as (atlas, birch):
        _renew_for_a_day(atlas, birch)
        _hand_over_and_settle(atlas, birch)
        unshared_mb = read_process_tree_pss_mb(birch.read_supervisord_pid())
    with running_primary_and_member(*settings) as (atlas, birch):
        first, second = atlas.read_supervisord_pid(), birch.read_supervisord_pid()
        _renew_for_a_day(atlas, birch)
        threading.Event().wait(WARM_UP_S)
        _sample_memory(samples, renewed_node_pss_mb=first, renewed_member_pss_mb=second)
        _hand_over_and_settle(atlas, birch)
        counters = [
            ((f"handover_{role}_{name}", unit, note), read, pid, factor)
            for role, pid in (("node", second), ("standby", first))
            for name, read, factor, unit, note in (
                ("cpu_percent", live_processes_cpu_time_s, 100, "%", "share of one core"),
                ("written_mb", read_disk_writes_mb, DAY_S, "MB", "per day, without the backup"),
            )
        ]
        _sample_counters(samples, counters, RESAVE_INTERVAL_MS / 1000)
        _sample_memory(samples, handover_node_pss_mb=second, handover_standby_pss_mb=first)
        note = f"the new primary, relative to {unshared_mb:.0f} MB without heap sharing"
        ratio = read_process_tree_pss_mb(second) / unshared_mb
        samples["handover_pss_ratio", "ratio", note] = [ratio]
    return _summarize(samples)


def _hand_over_and_settle(primary: BenchNode, member: BenchNode) -> None:
    primary.certmesh("standby", "nominate", member.name, "--wait", "60s")
    hand_over(primary, member)
    threading.Event().wait(WARM_UP_S)


def _renew_for_a_day(primary: BenchNode, member: BenchNode) -> None:
    hosts = primary.enroll_stand_in_members(HOSTS)
    gateway = (primary.address, int(PORTS[1]))
    for number, host in enumerate(hosts):  # one at a time, as the renewals of a day arrive
        bodies = [make_renewal_body(host.host) for _ in range(RENEWALS_PER_HOST)]
        with open_member_connections(primary.paths, [host], number, gateway) as callers:
            measure_requests_per_s(callers, "/v1/renew", [bodies])
    for node in (primary, member) * OWN_RENEWALS:
        node.certmesh("cert", "renew")


def _sample_counters(
    samples: Samples,
    counters: Sequence[tuple[tuple[str, str, str], Callable[[int], float], int, int]],
    duration_s: float,
) -> None:
    before = [read(pid) for _, read, pid, _ in counters]
    threading.Event().wait(duration_s)
    for (key, read, pid, factor), start in zip(counters, before, strict=True):
        samples.setdefault(key, []).append((read(pid) - start) / duration_s * factor)


def _sample_memory(samples: Samples, **supervisord_pids: int) -> None:
    for name, pid in supervisord_pids.items():
        own = ", ".join(f"{program} {mb:.0f}" for program, mb in private_memory_by_process_mb(pid))
        note = f"Python {platform.python_version()}; private MB: {own}"
        samples[name, "MB", note] = [read_process_tree_pss_mb(pid)]


def _summarize(samples: Samples) -> list[BenchmarkResult]:
    return [
        summarize_samples(
            name, values, unit=unit, better="lower", target=TARGETS.get(name), note=note
        )
        for (name, unit, note), values in samples.items()
    ]

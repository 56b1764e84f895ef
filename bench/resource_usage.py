"""Benchmark the memory, CPU time and disk writes of idle nodes in each role."""

import threading
from functools import partial

from bench import baseline
from bench.https_load_generator import measure_requests_per_s
from bench.loopback_nodes import BenchNode, running_primary_and_member
from bench.member_clients import UNTHROTTLED, make_renewal_body, open_member_connections
from bench.process_usage import live_processes_cpu_time_s, read_disk_writes_mb, read_memory_mb
from bench.report import BenchmarkResult, summarize_samples
from broker.common.units import DAY_S
from broker.server.engine.peers.presence import RESAVE_INTERVAL_MS
from broker.wire.routes import mesh_routes

WARM_UP_S = 125
"""The watchdog and the renewal worker are busier in a node's first two minutes."""
SAMPLE_S = RESAVE_INTERVAL_MS / 1000
"""Includes exactly one save of the last-seen times, which is all that an idle node writes."""
HOSTS = 30
RENEWALS_PER_HOST = 10
OWN_RENEWALS = 2
"""A day's renewals for 200 hosts with one-day certificates, which are renewed every 16 hours."""
SETTINGS = (UNTHROTTLED, 'backup.every="0s"')
"""The day's one backup would be extrapolated as one in every sample."""


def measure() -> list[BenchmarkResult]:
    run_pair = partial(running_primary_and_member, *SETTINGS, python=baseline.get_pythons()[0])
    with run_pair() as (primary, member), run_pair(network="127.0.1") as (paired, standby):
        paired.certmesh("standby", "nominate", standby.name, "--wait", "60s")
        _renew_for_a_day(primary, member)
        _renew_for_a_day(paired, standby)
        threading.Event().wait(WARM_UP_S)
        nodes = {"member": member, "primary": primary, "paired": paired, "standby": standby}
        pids = {role: node.read_supervisord_pid() for role, node in nodes.items()}
        before = {role: _read_counters(pid) for role, pid in pids.items()}
        threading.Event().wait(SAMPLE_S)
        results = []
        for role, pid in pids.items():
            pairs = zip(_read_counters(pid), before[role], strict=True)
            cpu_share, written_mb_per_s = ((now - then) / SAMPLE_S for now, then in pairs)
            results += [
                summarize_samples(f"{role}_memory", [read_memory_mb(pid)], "MB"),
                summarize_samples(f"{role}_cpu", [cpu_share * 100], "%"),
                summarize_samples(f"{role}_written", [written_mb_per_s * DAY_S], "MB"),
            ]
        return results


def _read_counters(pid: int) -> tuple[float, float]:
    return live_processes_cpu_time_s(pid), read_disk_writes_mb(pid)


def _renew_for_a_day(primary: BenchNode, member: BenchNode) -> None:
    for number, host in enumerate(primary.enroll_stand_in_members(HOSTS)):
        bodies = [make_renewal_body(host.host) for _ in range(RENEWALS_PER_HOST)]
        with open_member_connections(primary, [host], number) as callers:
            measure_requests_per_s(callers, mesh_routes.RENEW.path, [bodies])
    for node in (primary, member) * OWN_RENEWALS:
        node.certmesh("cert", "renew")

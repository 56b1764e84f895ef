"""Benchmark what ten probed service certificates add to the cost of an idle member."""

import contextlib
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

from bench import baseline
from bench.loopback_nodes import BenchNode, running_primary_and_member
from bench.process_usage import (
    live_processes_cpu_time_s,
    read_disk_writes_mb,
    read_process_tree_pss_mb,
)
from bench.report import BenchmarkResult, summarize_samples

SERVICES = 10
WARM_UP_S, SAMPLE_S, SAMPLES = 80.0, 80.0, 5


def measure_idle_cost_of_deployments() -> list[BenchmarkResult]:
    """Compare a member that has ten deployments with a plain one and with the last release."""
    with (
        running_primary_and_member(members=("birch", "cedar")) as (primary, busy, plain),
        baseline.install() as python,
        running_primary_and_member(python=python, network="127.0.1") as (old_primary, old),
        contextlib.ExitStack() as servers,
    ):
        for number in range(SERVICES):
            _deploy(primary, busy, f"service{number}", servers)
            _deploy(old_primary, old, f"service{number}", servers)
        threading.Event().wait(WARM_UP_S)
        pids = [node.read_supervisord_pid() for node in (busy, plain, old)]
        written_mb, used_s = read_disk_writes_mb(pids[0]), []
        for _ in range(SAMPLES):
            before = [live_processes_cpu_time_s(pid) for pid in pids]
            threading.Event().wait(SAMPLE_S)
            used_s.append(
                [live_processes_cpu_time_s(p) - b for p, b in zip(pids, before, strict=True)]
            )
        written_mb = read_disk_writes_mb(pids[0]) - written_mb
        pss_mb = [read_process_tree_pss_mb(pid) for pid in pids]
        rows = [row for node in (busy, old) for row in node.certmesh("cert", "list")["services"]]
        if {row["served"] for row in rows} != {"served"}:
            raise RuntimeError("not every service is served")
    note = f"a member with {SERVICES} probed services of 3 names, relative to one without"
    old_note = f"that member, relative to the same on `{baseline.LAST_RELEASE}`"
    percents = [used[0] / SAMPLE_S * 100 for used in used_s]
    return [
        summarize_samples(
            f"deployments_{name}", values, unit=unit, better="lower", target=target, note=text
        )
        for name, values, unit, target, text in (
            ("cpu_percent", percents, "%", None, "that member's share of one core"),
            ("cpu_ratio", [used[0] / used[1] for used in used_s], "ratio", 1.5, note),
            ("cpu_vs_baseline", [used[0] / used[2] for used in used_s], "ratio", 1.0, old_note),
            ("pss_ratio", [pss_mb[0] / pss_mb[1]], "ratio", None, note),
            ("written_mb", [written_mb], "MB", None, "by that member in 400 s"),
        )
    ]


def _deploy(primary: BenchNode, node: BenchNode, label: str, servers: contextlib.ExitStack) -> None:
    directory = node.paths.home.parent / label
    port = servers.enter_context(_serve_tls(directory / "combined.pem"))
    names = (f"--name={prefix}{label}.home.arpa" for prefix in ("", "www.", "api."))
    primary.certmesh("guest", "grant", label, "--to", node.name, *names)
    node.certmesh("cert", "add", label, "--to", str(directory), "--probe", str(port))


@contextlib.contextmanager
def _serve_tls(pair: Path) -> Iterator[int]:
    """Complete handshakes on a loopback port with whatever `pair` contains, and yield the port."""

    def serve() -> None:
        while listener.fileno() >= 0:
            with contextlib.suppress(OSError), listener.accept()[0] as connection:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(pair)
                connection.settimeout(5)
                context.wrap_socket(connection, server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield listener.getsockname()[1]

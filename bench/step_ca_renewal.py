"""Compare renewal throughput with step-ca in alternating rounds, with a new key per renewal."""

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from itertools import count

import msgspec

from bench import peer
from bench.gateway_mtls_throughput import (
    CONNECTIONS,
    open_member_connections,
    running_gateway_with_members,
)
from bench.https_load_generator import HTTPSClient, connect_https_client, measure_requests_per_s
from bench.process_usage import read_process_tree_pss_mb
from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import make_csr
from broker.wire.mesh_api import RenewCertificateBody

ROUNDS = 5
RENEWALS = 10
"""Renewals per member. A member with more than 16 valid certificates is throttled."""


def measure_renewal_against_step_ca() -> list[BenchmarkResult]:
    """Measure the renewal rate relative to step-ca, and step-ca's own rates and memory."""
    if not peer.is_step_ca_installed():
        sys.stderr.write(
            "skipped: step-ca is not installed (`make services` builds it if Go is available)\n"
        )
        return []
    rates: dict[str, list[float]] = {"ours": [], "rekey": [], "renew": [], "sign": []}
    disk = [_measure_fsync_ms()]
    with (
        peer.running_step_ca() as step_ca,
        running_gateway_with_members(CONNECTIONS * ROUNDS) as (paths, _, members),
    ):
        memory = [read_process_tree_pss_mb(step_ca.process.pid)]
        contexts = [
            step_ca.make_mtls_client_context(f"m{index:05d}") for index in range(CONNECTIONS)
        ]
        numbers = count()
        bodies: dict[str, Callable[[], bytes]] = {
            "rekey": lambda: peer.make_rekey_request_body(peer.make_csr_pem("peer")),
            "renew": lambda: b"{}",
            "sign": lambda: _make_step_ca_sign_body(step_ca, f"n{next(numbers):05d}"),
        }
        for number in range(ROUNDS):
            batch = members[number * CONNECTIONS : (number + 1) * CONNECTIONS]
            with open_member_connections(paths, batch, number) as callers:
                requests = [
                    [make_renewal_body(member.host) for _ in range(RENEWALS)] for member in batch
                ]
                rates["ours"].append(measure_requests_per_s(callers, "/v1/renew", requests))
            callers = [
                connect_https_client(
                    peer.PORT, context, "127.0.0.1", f"127.0.{number + 1}.{index + 1}"
                )
                for index, context in enumerate(contexts)
            ]
            for name, make_body in bodies.items():
                rates[name].append(_measure_step_ca_rate(callers, f"/1.0/{name}", make_body))
            for caller in callers:
                caller.tls_socket.close()
        memory.append(read_process_tree_pss_mb(step_ca.process.pid))
        start_s = step_ca.start_s
    disk.append(_measure_fsync_ms())
    return _summarize_step_ca_comparison(
        rates, memory, start_s, f"fsync {disk[0]:.2f}/{disk[1]:.2f} ms"
    )


def make_renewal_body(host: str) -> bytes:
    return msgspec.json.encode(RenewCertificateBody(make_csr(host)))


def _measure_fsync_ms() -> float:
    """Return the median time to write and sync 512 bytes."""
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:
        times = []
        for _ in range(50):
            started = time.perf_counter()
            os.write(file.fileno(), b"x" * 512)
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - started) * 1000)
    return statistics.median(times)


def _measure_step_ca_rate(
    callers: Sequence[HTTPSClient], path: str, make_body: Callable[[], bytes]
) -> float:
    return measure_requests_per_s(
        callers, path, [[make_body() for _ in range(RENEWALS)] for _ in callers]
    )


def _make_step_ca_sign_body(step_ca: peer.StepCA, name: str) -> bytes:
    return peer.make_sign_request_body(step_ca.token(name), peer.make_csr_pem(name))


def _summarize_step_ca_comparison(
    rates: dict[str, list[float]], memory: list[float], start_s: float, disk: str
) -> list[BenchmarkResult]:
    ratios = [ours / rekey for ours, rekey in zip(rates["ours"], rates["rekey"], strict=True)]
    ours = sorted(rates["ours"])[ROUNDS // 2]
    note = f"{ours:.0f}/s; {CONNECTIONS} persistent connections, new key per renewal, {disk}"
    rows = [
        summarize_samples(
            "renew_vs_stepca_16", ratios, unit="ratio", better="higher", target=0.35, note=note
        )
    ]
    rows += [
        summarize_samples(f"stepca_{name}_per_s", rates[name], unit="1/s", better="higher")
        for name in ("rekey", "renew", "sign")
    ]
    rows.append(summarize_samples("stepca_start_s", [start_s], unit="s", better="lower"))
    note = f"idle: {memory[0]:.0f}"
    rows.append(summarize_samples("stepca_mb", memory[1:], unit="MB", better="lower", note=note))
    return rows

"""Benchmark the CPU cost of rejected joins, and status latency during a flood of them."""

import multiprocessing
import statistics
import time
from dataclasses import dataclass, field
from pathlib import Path

from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import (
    RawBrokerClient,
    make_csr,
    run_broker_process,
    temporary_mesh_home,
)
from broker.common.errors import ErrorCode
from broker.common.runtime.paths import Paths
from broker.wire.base import ErrorReply
from broker.wire.enrollment import JoinMeshRequest
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView

ROUNDS = 5
ATTEMPTS = 2000
IN_FLIGHT = 16
ATTACK_PER_S = 1000
STATUS_CALLS = 400
STATUS_EVERY_S = 0.01
MEMBERS = 50
TICKS_PER_S = 100
"""USER_HZ of Linux: the unit of times in /proc/PID/stat."""
PERCENTILE = 0.99


@dataclass
class InvalidJoinSender:
    """Sends invalid joins from a new address each time, alternating TOTP codes and invites.

    Each attempt reaches the credential check, which costs more than rejecting a throttled source.
    """

    client: RawBrokerClient
    csr: bytes = field(default_factory=lambda: make_csr("nas"))
    sent: int = 0

    def send_invalid_join(self) -> None:
        """Send one invalid join."""
        number = self.sent
        self.sent += 1
        by_code = number % 2 == 0
        self.client.send(
            JoinMeshRequest(
                host=f"h{number}",
                csr=self.csr,
                sans=(),
                invite_secret="" if by_code else f"no such invite {number}",
                totp_code=f"{number % 1_000_000:06}" if by_code else "",
                ticket_hash="ab" * 32,
                nonce="cd" * 16,
                addresses=("10.0.0.7",),
                mesh_port=7643,
                enroll_port=7642,
                source=f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}",
            )
        )

    def receive_rejection(self) -> None:
        """Receive one reply, which must be a credential or throttling error."""
        reply = self.client.receive_reply()
        expected_codes = {ErrorCode.BAD_CREDENTIAL, ErrorCode.THROTTLED}
        if not isinstance(reply, ErrorReply) or ErrorCode(reply.code) not in expected_codes:
            raise TypeError(f"expected a rejection: {reply}")


def measure_rejected_join_cost() -> list[BenchmarkResult]:
    """Measure the cost of a rejected join, and p99 status latency under attack."""
    with temporary_mesh_home(MEMBERS) as paths, run_broker_process(paths) as process:
        costs = [_measure_rejected_join_cpu_ms(paths, process.pid) for _ in range(ROUNDS)]
        idle_p99_ms = _measure_status_p99_ms(paths)
        busy = [_measure_status_during_join_flood(paths) for _ in range(ROUNDS)]
    rates = [rate for _, rate in busy]
    return [
        summarize_samples(
            "refused_join_ms",
            costs,
            unit="ms",
            better="lower",
            target=1.0,
            note="broker CPU time, including the credential check",
        ),
        summarize_samples(
            "status_p99_under_attack_ms",
            [p99 for p99, _ in busy],
            unit="ms",
            better="lower",
            target=50.0,
            note=f"{statistics.median(rates):.0f} invalid joins/s, idle p99 {idle_p99_ms:.1f} ms",
        ),
    ]


def _measure_rejected_join_cpu_ms(paths: Paths, pid: int) -> float:
    """Return the broker's total CPU time per rejected join."""
    client = RawBrokerClient(paths, Service.GATEWAY)
    attacker = InvalidJoinSender(client)
    before = _process_cpu_time_s(pid)
    for _ in range(IN_FLIGHT):
        attacker.send_invalid_join()
    for _ in range(ATTEMPTS - IN_FLIGHT):
        attacker.receive_rejection()
        attacker.send_invalid_join()
    for _ in range(IN_FLIGHT):
        attacker.receive_rejection()
    spent_s = _process_cpu_time_s(pid) - before
    client.close()
    return spent_s * 1000 / ATTEMPTS


def _measure_status_during_join_flood(paths: Paths) -> tuple[float, float]:
    """Return p99 status latency in milliseconds, and the attack rate achieved per second."""
    context = multiprocessing.get_context("fork")
    ready, over = context.Barrier(2), context.Event()
    queue: multiprocessing.Queue[float] = context.Queue()
    attacker = context.Process(target=_flood_invalid_joins, args=(paths, ready, over, queue))
    attacker.start()
    ready.wait(60)
    p99_ms = _measure_status_p99_ms(paths)
    over.set()
    rate = queue.get(timeout=60)
    attacker.join(30)
    return p99_ms, rate


def _flood_invalid_joins(paths: Paths, ready: object, over: object, queue: object) -> None:
    """Send invalid joins at a fixed rate, regardless of reply latency, until `over` is set."""
    client = RawBrokerClient(paths, Service.GATEWAY)
    attacker = InvalidJoinSender(client)
    ready.wait(60)  # type: ignore[attr-defined]  # a Barrier of the chosen context
    started, received = time.perf_counter(), 0
    while not over.is_set():  # type: ignore[attr-defined]  # an Event of the chosen context
        wanted = int((time.perf_counter() - started) * ATTACK_PER_S)
        while attacker.sent < wanted:
            attacker.send_invalid_join()
        while received < attacker.sent and client.socket.poll(1):
            attacker.receive_rejection()
            received += 1
    queue.put(received / (time.perf_counter() - started))  # type: ignore[attr-defined]  # a Queue
    client.close()


def _measure_status_p99_ms(paths: Paths) -> float:
    """Return p99 latency of status requests sent 100 times per second."""
    client = RawBrokerClient(paths, Service.CONSOLE)
    times = []
    for _ in range(STATUS_CALLS):
        started = time.perf_counter()
        reply = client.ask(GetStatus(limit=MEMBERS))
        took_s = time.perf_counter() - started
        if not isinstance(reply, StatusView):
            raise TypeError(f"no status: {reply}")
        times.append(took_s * 1000)
        client.socket.poll(max(0, int((STATUS_EVERY_S - took_s) * 1000)))
    client.close()
    return sorted(times)[int(len(times) * PERCENTILE)]


def _process_cpu_time_s(pid: int) -> float:
    """Return user and system time of a process (proc(5), fields 14 and 15 of stat)."""
    after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(after_name[11]) + int(after_name[12])) / TICKS_PER_S

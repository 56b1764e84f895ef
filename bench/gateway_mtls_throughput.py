"""Benchmark a real gateway's mutual TLS port over persistent connections."""

import contextlib
import os
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from bench.https_load_generator import HTTPSClient, connect_https_client, measure_requests_per_s
from bench.process_usage import list_process_tree_pids, read_process_tree_pss_mb
from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import run_broker_process, temporary_mesh_home
from broker.common.clock import wall_clock_s
from broker.common.runtime.paths import Paths
from broker.wire.mesh_api import HeartbeatBody
from broker.wire.node import Membership
from tests.support.workers.fake_members import FakeMembers, FakeMemberState

ROUNDS = 5
CONNECTIONS = 16
HEARTBEATS = 250
"""Heartbeats per member and round. The gateway allows a burst of 400 requests per address."""
PORT = 17643
OPEN_S = 30.0


def measure_gateway_throughput() -> list[BenchmarkResult]:
    """Measure the gateway's heartbeat throughput and its memory per connection."""
    beats = []
    with running_gateway_with_members(CONNECTIONS * ROUNDS) as (paths, pin, members):
        connection_kb = _measure_memory_per_connection_kb(paths, pin, members)
        for number in range(ROUNDS):
            batch = members[number * CONNECTIONS : (number + 1) * CONNECTIONS]
            with open_member_connections(paths, batch, number) as callers:
                bodies = [[_make_heartbeat_body(pin, member)] * HEARTBEATS for member in batch]
                beats.append(measure_requests_per_s(callers, "/v1/heartbeat", bodies))
    note = f"{CONNECTIONS} members, one gateway process, {os.cpu_count()} shared cores"
    return [
        summarize_samples(
            "heartbeats_gateway_per_s", beats, unit="1/s", better="higher", target=2500, note=note
        ),
        summarize_samples(
            "connection_kb",
            [connection_kb],
            unit="kB",
            better="lower",
            note="idle persistent connection",
        ),
    ]


def _measure_memory_per_connection_kb(
    paths: Paths, pin: str, members: Sequence[FakeMemberState]
) -> float:
    """Return the memory that each open connection adds to the broker and gateway."""

    def pss_mb_after_heartbeats(
        callers: Sequence[HTTPSClient], batch: Sequence[FakeMemberState]
    ) -> float:
        measure_requests_per_s(
            callers, "/v1/heartbeat", [[_make_heartbeat_body(pin, member)] for member in batch]
        )
        return sum(read_process_tree_pss_mb(pid) for pid in list_process_tree_pids(os.getpid())[1:])

    first, others = members[:CONNECTIONS], members[CONNECTIONS:]
    with open_member_connections(paths, first, ROUNDS) as callers:
        before = pss_mb_after_heartbeats(callers, first)
        with open_member_connections(paths, others, ROUNDS + 1) as more:
            return (pss_mb_after_heartbeats(more, others) - before) * 1024 / len(others)


@contextlib.contextmanager
def running_gateway_with_members(count: int) -> Iterator[tuple[Paths, str, list[FakeMemberState]]]:
    """Run a broker and a gateway with `count` enrolled members."""
    with temporary_mesh_home() as paths:
        membership = msgspec.json.decode(paths.membership.read_bytes(), type=Membership)
        root = x509.load_pem_x509_certificate(membership.root_pem.encode())
        stand_in = FakeMembers(root.public_bytes(Encoding.DER))
        with stand_in, run_broker_process(paths), _run_gateway_process(paths):
            stand_in.join(paths, [f"m{number:05d}" for number in range(count)])
            yield paths, membership.pin, list(stand_in.members.values())


@contextlib.contextmanager
def _run_gateway_process(paths: Paths) -> Iterator[None]:
    args = (str(paths.settings), "--foreground")
    # One renewal iteration obtains the node's own certificate, which the gateway needs.
    renewal = [sys.executable, "-m", "workers.renewal", *args, "--once"]
    subprocess.run(renewal, stdout=subprocess.DEVNULL, check=True)
    gateway = subprocess.Popen(
        [sys.executable, "-m", "workers.gateway", *args], stdout=subprocess.DEVNULL
    )
    try:
        _wait_for_gateway_port()
        yield
    finally:
        gateway.send_signal(signal.SIGTERM)
        gateway.wait(20)


def _wait_for_gateway_port() -> None:
    began = time.perf_counter()
    while True:
        try:
            socket.create_connection(("127.0.0.1", PORT), 1).close()
        except OSError:
            if time.perf_counter() - began > OPEN_S:
                raise
        else:
            return


@contextlib.contextmanager
def open_member_connections(
    paths: Paths,
    members: Sequence[FakeMemberState],
    number: int,
    gateway: tuple[str, int] = ("127.0.0.1", PORT),
) -> Iterator[list[HTTPSClient]]:
    """Connect each member from its own address, because the gateway rate-limits by address."""
    membership = msgspec.json.decode(paths.membership.read_bytes(), type=Membership)
    address, port = gateway
    with contextlib.ExitStack() as stack:
        callers = []
        for index, member in enumerate(members):
            context = ssl.create_default_context(cadata=membership.root_pem)
            with tempfile.NamedTemporaryFile(dir=paths.run) as pair:
                Path(pair.name).write_bytes(member.chain + member.key)
                context.load_cert_chain(pair.name)
            source = f"127.0.{number + 1}.{index + 1}"
            caller = connect_https_client(port, context, membership.server_name, source, address)
            stack.enter_context(caller.tls_socket)
            callers.append(caller)
        yield callers


def _make_heartbeat_body(pin: str, member: FakeMemberState) -> bytes:
    body = HeartbeatBody(
        pin=pin,
        served_serial=member.serial,
        served="served",
        clock=wall_clock_s(),
        bundle_sequence=0,
        term=1,
    )
    return msgspec.json.encode(body)

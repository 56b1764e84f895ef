"""Benchmark a renewal storm: all members are due at once while normal traffic continues."""

import multiprocessing
import time
from typing import Any

from bench.large_ledger import list_journaled_member_identities
from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import (
    RawBrokerClient,
    make_csr,
    run_broker_process,
    temporary_mesh_home,
)
from broker.common.runtime.paths import Paths
from broker.server.ledger.ledger import Ledger
from broker.wire.base import ErrorReply
from broker.wire.enrollment import GetCACertificatesAndCRLs
from broker.wire.ids import Service
from broker.wire.node import GetStatus
from broker.wire.renewal import RenewalAnswer, RenewWithLease
from broker.wire.roster import RecordHeartbeat, RevokeMember
from broker.wire.work import CompleteWork, InstallResult, LeaseWork, LeaseWorkReply, RenewMember
from tests.support.mesh.renewal_harness import make_heartbeat_request

MEMBERS = 100_000
CAP_S = 60.0
"""Time limit for the storm. The total duration is extrapolated from the members renewed."""
CLIENTS = 2
IN_FLIGHT = 64
BEAT_EVERY_MS = 10
ADMIN_EVERY = 50
"""Number of heartbeats between rounds of admin requests."""
PERCENTILE = 0.99
IDLE_MS = 20
IDLE_S = 2.0
"""Stop after this long without a lease. The broker scans for due members twice per second."""


def measure_renewal_storm() -> list[BenchmarkResult]:
    """Measure the storm's duration and the latency of heartbeats during it."""
    with temporary_mesh_home(MEMBERS, due=True) as paths:
        ledger = Ledger.open(paths.ledger, node="atlas")
        mesh, (peer,) = ledger.mesh(), list_journaled_member_identities(ledger, 1)
        ledger.close()
        assert mesh is not None
        with run_broker_process(paths):
            renewed, took_s, beats = _run_renewal_storm(
                paths, make_heartbeat_request(peer, mesh.pin)
            )
    whole_s = took_s * MEMBERS / renewed
    note = f"{renewed} members renewed in {took_s:.0f} s, all committed"
    p99 = sorted(beats)[int(len(beats) * PERCENTILE)]
    return [
        summarize_samples(
            "storm_100k_s", [whole_s], unit="s", better="lower", target=150, note=note
        ),
        summarize_samples("storm_heartbeat_p99_ms", [p99], unit="ms", better="lower", target=100),
    ]


def _run_renewal_storm(paths: Paths, beat: RecordHeartbeat) -> tuple[int, float, list[float]]:
    """Return the number renewed, the elapsed seconds, and heartbeat latencies in ms."""
    context = multiprocessing.get_context("fork")
    queue: multiprocessing.Queue[tuple[int, float]] = context.Queue()
    clients = [
        context.Process(target=_renew_due_members, args=(paths, queue)) for _ in range(CLIENTS)
    ]
    began = time.perf_counter()
    for client in clients:
        client.start()
    gateway, console = (
        RawBrokerClient(paths, Service.GATEWAY),
        RawBrokerClient(paths, Service.CONSOLE),
    )
    beats = []
    while any(client.is_alive() for client in clients) and queue.qsize() < CLIENTS:
        started = time.perf_counter()
        gateway.ask(beat)
        beats.append((time.perf_counter() - started) * 1000)
        if len(beats) % ADMIN_EVERY == 0:
            _send_admin_requests(console, gateway, len(beats) // ADMIN_EVERY)
        gateway.socket.poll(BEAT_EVERY_MS)
    done = [queue.get(timeout=CAP_S) for _ in clients]
    renewed, took_s = sum(count for count, _ in done), max(last for _, last in done) - began
    for client in clients:
        client.join(10)
    gateway.close()
    console.close()
    return renewed, took_s, beats


def _send_admin_requests(console: RawBrokerClient, gateway: RawBrokerClient, number: int) -> None:
    """Request the status, revoke a member and fetch the new CRL."""
    console.ask(GetStatus(limit=50))
    console.ask(RevokeMember(f"m{MEMBERS - number:07d}", "", "bench"))
    gateway.ask(GetCACertificatesAndCRLs())


def _renew_due_members(paths: Paths, queue: Any) -> None:
    """Act as a renewal worker until no member is due or the time limit is reached.

    All renewals reuse one CSR with an empty subject, which costs the broker as much as any other.
    """
    client, csr = RawBrokerClient(paths, Service.RENEWAL), make_csr("")
    began = last = time.perf_counter()
    renewed = 0
    while (now := time.perf_counter()) < began + CAP_S and now < last + IDLE_S:
        for _ in range(IN_FLIGHT):
            client.send(LeaseWork(local=False))
        leases = [_get_renewal_lease_id(client.receive_reply()) for _ in range(IN_FLIGHT)]
        wanted = [lease_id for lease_id in leases if lease_id]
        for lease_id in wanted:
            client.send(RenewWithLease(lease_id, csr))
        serials = [_get_issued_serial(client.receive_reply()) for _ in wanted]
        for lease_id, serial in zip(wanted, serials, strict=True):
            client.send(CompleteWork(lease_id, InstallResult(serial, "served", "")))
        for _ in wanted:
            client.receive_reply()
        renewed += sum(map(bool, serials))
        if wanted:
            last = time.perf_counter()
        else:
            client.socket.poll(IDLE_MS)
    queue.put((renewed, last))
    client.close()


def _get_renewal_lease_id(reply: object) -> int:
    if not isinstance(reply, LeaseWorkReply):
        raise TypeError(f"no lease: {reply}")
    lease = reply.lease
    return lease.lease_id if lease is not None and isinstance(lease.item, RenewMember) else 0


def _get_issued_serial(reply: object) -> str:
    """Return the new certificate's serial, or "" if the member was revoked meanwhile."""
    if not isinstance(reply, RenewalAnswer | ErrorReply):
        raise TypeError(f"unexpected reply to a renewal: {reply}")
    return reply.issued.serial if isinstance(reply, RenewalAnswer) else ""

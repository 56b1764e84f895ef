"""Benchmark replication lag, planned handover and crash failover."""

import hashlib
import secrets
import time
from contextlib import closing
from functools import partial

from bench.loopback_nodes import (
    BenchNode,
    fetch_node_status,
    require_reply_type,
    running_primary_and_member,
    wait_until,
)
from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import RawBrokerClient, make_csr
from broker.wire.cluster.failover import ListStandbys, StandbyListView
from broker.wire.hosts.enrollment import (
    CreateInvite,
    EnrollmentView,
    InviteView,
    JoinAnswer,
    JoinMeshRequest,
    SetTOTPEnrollmentOpen,
)
from broker.wire.ids import Service

CHANGES = 20
HANDOVERS = 4
CRASHES = 3


def measure() -> list[BenchmarkResult]:
    """Measure on three nodes with default timers. The key holders swap roles in each round."""
    with running_primary_and_member(members=("birch", "cedar")) as nodes:
        old, new, _ = nodes
        old.certmesh("standby", "nominate", new.name, "--wait", "60s")
        lags_ms = [_measure_replication_lag_ms(old, new, number) for number in range(CHANGES)]
        handovers_s = []
        outages_s = []
        for _ in range(HANDOVERS):
            handovers_s.append(_measure_handover_s(old, new))
            old, new = new, old
        for _ in range(CRASHES):
            outages_s.append(_measure_outage_s(old, new))
            old, new = new, old
    return [
        summarize_samples("standby_lag", lags_ms, "ms", at_most=250),
        summarize_samples("handover", handovers_s, "s", at_most=3),
        summarize_samples("failover", outages_s, "s", at_most=40),
    ]


def _measure_replication_lag_ms(primary: BenchNode, standby: BenchNode, number: int) -> float:
    """Return the time from a request until its change is durable on the standby."""
    writer = primary.client()
    reader = standby.client()
    began = time.perf_counter()
    require_reply_type(writer.ask(SetTOTPEnrollmentOpen(number % 2 == 0, "bench")), EnrollmentView)
    wanted = fetch_node_status(writer).sequence
    done = wait_until(
        lambda: fetch_node_status(reader).sequence >= wanted, "the change on the standby"
    )
    writer.close()
    reader.close()
    return (done - began) * 1000


def _measure_handover_s(old: BenchNode, new: BenchNode) -> float:
    """Return the time from the start of the command to the new primary's first certificate."""
    _wait_for_standby_ready(old, new)
    began = time.perf_counter()
    new.certmesh("standby", "promote", "--yes")
    return _wait_for_first_certificate(new) - began


def _measure_outage_s(old: BenchNode, new: BenchNode) -> float:
    """Return the time from a crash to the new primary's first certificate."""
    _wait_for_standby_ready(old, new)
    began = time.perf_counter()
    old.kill_all_processes()
    took_s = _wait_for_first_certificate(new) - began
    old.certmesh("up")
    return took_s


def _wait_for_first_certificate(node: BenchNode) -> float:
    with closing(node.client()) as client:
        wait_until(partial(_is_broker_serving, client), "the new primary")
    return _enroll_new_host(node)


def _is_broker_serving(client: RawBrokerClient) -> bool:
    return fetch_node_status(client).phase == "serving"


def _enroll_new_host(node: BenchNode) -> float:
    """Enroll a new host and return the time at which it received its certificate."""
    host = f"x{secrets.token_hex(4)}"
    secret = secrets.token_hex(16)
    console = node.client()
    gateway = node.client(Service.GATEWAY)
    digest = hashlib.sha256(secret.encode()).hexdigest()
    require_reply_type(console.ask(CreateInvite(digest, host, (), 600, "bench")), InviteView)
    join = JoinMeshRequest(
        host=host,
        csr=make_csr(host),
        sans=(),
        invite_secret=secret,
        totp_code="",
        ticket_hash=digest,
        nonce="00" * 16,
        addresses=("127.0.0.9",),
        mesh_port=7643,
        enroll_port=7642,
        source="127.0.0.9",
    )
    require_reply_type(gateway.ask(join), JoinAnswer)
    done = time.perf_counter()
    console.close()
    gateway.close()
    return done


def _wait_for_standby_ready(primary: BenchNode, standby: BenchNode) -> None:
    """Wait until the standby is ready to take over."""
    client = primary.client()

    def is_standby_listed_as_ready() -> bool:
        reply = client.ask(ListStandbys())
        if not isinstance(reply, StandbyListView):
            return False
        return any((line.host, line.state) == (standby.name, "ready") for line in reply.lines)

    wait_until(is_standby_listed_as_ready, f"{standby.name} ready")
    client.close()

"""Benchmark replication lag, standby catch-up, planned handover and crash failover."""

import fcntl
import hashlib
import os
import secrets
import signal
import time
import zlib
from functools import partial

from bench.loopback_nodes import (
    GRACE_MS,
    TICK_MS,
    BenchNode,
    fetch_node_status,
    require_reply_type,
    running_three_node_mesh,
    wait_until,
)
from bench.report import BenchmarkResult, summarize_samples
from bench.standalone_broker import RawBrokerClient, append_members_to_ledger, make_csr
from broker.common.units import UnixSeconds
from broker.server.ledger.journal_pages import convert_row_to_replicated_entry
from broker.server.ledger.ledger import Ledger
from broker.wire.codec import encode_untagged_struct
from broker.wire.enrollment import (
    CreateInvite,
    EnrollmentView,
    InviteView,
    JoinAnswer,
    JoinMeshRequest,
    SetTOTPEnrollmentOpen,
)
from broker.wire.failover import ListStandbys, StandbyListView, StepDown, StepDownAnswer
from broker.wire.ids import Service
from broker.wire.node import ListWorkers, WorkersView
from broker.wire.renewal import RenewalAnswer, RenewCallerCertificate
from broker.wire.replication import PAGE_BYTES_MAX
from broker.wire.roster import AuthenticatedPeer

CHANGES = 20
HANDOVERS = 5
CRASHES = 5
CATCH_UPS = 5
MISSED = 1_000
MEMBERS = 100_000


def measure_replication_and_failover() -> list[BenchmarkResult]:
    with running_three_node_mesh() as (atlas, birch, _cedar):
        lags = [_measure_replication_lag_ms(atlas, birch, number) for number in range(CHANGES)]
        handovers = _measure_handover_downtime_s(atlas, birch)
        crashes = _measure_failover_delay_in_probe_intervals(atlas, birch)
        copied_s, seconds, megabytes = _measure_standby_catch_up(
            *_identify_primary_and_standby(atlas, birch)
        )
    note = f"{MEMBERS} members"
    return [
        summarize_samples("standby_lag_ms", lags, unit="ms", better="lower", target=250),
        summarize_samples("handover_s", handovers, unit="s", better="lower", target=3),
        summarize_samples(
            "failover_ticks_after_grace",
            crashes,
            unit="ticks",
            better="lower",
            target=3,
            note=f"grace {GRACE_MS} ms, tick {TICK_MS} ms",
        ),
        summarize_samples("catchup_1000_s", seconds, unit="s", better="lower", target=2, note=note),
        summarize_samples(
            "catchup_1000_mb", megabytes, unit="MB", better="lower", target=2, note=note
        ),
        summarize_samples("first_copy_100k_s", [copied_s], unit="s", better="lower", note=note),
    ]


def measure_outages_s(python: str) -> list[float]:
    """Return the time from each crash to the next certificate, for the release in `python`."""
    with running_three_node_mesh(python) as (atlas, birch, _cedar):
        delays = _measure_failover_delay_in_probe_intervals(atlas, birch)
    return [(GRACE_MS + ticks * TICK_MS) / 1000 for ticks in delays]


def _measure_replication_lag_ms(primary: BenchNode, standby: BenchNode, number: int) -> float:
    """Return the time from a request until its change is durable on the standby."""
    writer, reader = primary.client(), standby.client()
    began = time.perf_counter()
    require_reply_type(writer.ask(SetTOTPEnrollmentOpen(number % 2 == 0, "bench")), EnrollmentView)
    wanted = fetch_node_status(writer).sequence
    done = wait_until(
        lambda: fetch_node_status(reader).sequence >= wanted, "the change on the standby"
    )
    writer.close()
    reader.close()
    return (done - began) * 1000


def _measure_handover_downtime_s(atlas: BenchNode, birch: BenchNode) -> list[float]:
    """Return seconds from the old primary's last reply to the new primary's first certificate."""
    took = []
    for number in range(HANDOVERS):
        old, new = (atlas, birch) if number % 2 == 0 else (birch, atlas)
        _wait_for_standby_ready(old, new)
        before, after = old.client(), new.client()
        require_reply_type(before.ask(StepDown("bench")), StepDownAnswer)
        last = time.perf_counter()
        wait_until(partial(_is_broker_serving, after), "the new primary")
        took.append(_enroll_new_host(new) - last)
        before.close()
        after.close()
    return took


def _measure_failover_delay_in_probe_intervals(atlas: BenchNode, birch: BenchNode) -> list[float]:
    """Return the failover delay after a crash, in probe intervals.

    It is measured from the end of the grace period until the new primary issues its first
    certificate.
    """
    took = []
    for _ in range(CRASHES):
        old, new = _identify_primary_and_standby(atlas, birch)
        _wait_for_standby_ready(old, new)
        client = new.client()
        began = time.perf_counter()
        old.kill_all_processes()
        wait_until(partial(_is_broker_serving, client), "the successor")
        took.append(((_enroll_new_host(new) - began) * 1000 - GRACE_MS) / TICK_MS)
        client.close()
        old.certmesh("up")
    return took


def _measure_standby_catch_up(
    primary: BenchNode, standby: BenchNode
) -> tuple[float, list[float], list[float]]:
    """Measure how long a standby takes to copy the journal.

    Return the seconds for the initial copy, and the seconds and megabytes for each later catch-up.
    """
    _wait_for_standby_ready(primary, standby)
    peers = _enroll_members_offline(primary, standby)
    writer, reader, gateway = primary.client(), standby.client(), primary.client(Service.GATEWAY)
    began = time.perf_counter()
    done = wait_until(lambda: _is_standby_caught_up(writer, reader), "the first copy")
    seconds, megabytes = [], []
    for number in range(CATCH_UPS):
        worker = _get_worker_pid(reader, "roster-sync")
        os.kill(worker, signal.SIGSTOP)
        before = fetch_node_status(writer).sequence
        for peer in peers[number * MISSED : (number + 1) * MISSED]:
            require_reply_type(
                gateway.ask(RenewCallerCertificate(peer, make_csr(peer.host))), RenewalAnswer
            )
        megabytes.append(_compressed_journal_size_mb(primary, before))
        began_one = time.perf_counter()
        os.kill(worker, signal.SIGCONT)
        seconds.append(
            wait_until(lambda: _is_standby_caught_up(writer, reader), "the missed rows") - began_one
        )
    for client in (writer, reader, gateway):
        client.close()
    return done - began, seconds, megabytes


def _enroll_members_offline(primary: BenchNode, standby: BenchNode) -> list[AuthenticatedPeer]:
    """Enroll many members while both nodes are stopped.

    Return the client identities of some of them, for use in requests.
    """
    standby.certmesh("down")
    primary.kill_all_processes()
    wait_until(lambda: not _is_node_running(primary), "the primary to exit")
    append_members_to_ledger(primary.paths, MEMBERS, due=False)
    ledger = Ledger.open(primary.paths.ledger, node=primary.name)
    page = ledger.list_members_page("m", MISSED * CATCH_UPS)
    peers = [
        AuthenticatedPeer(row.serial, member.host, row.fingerprint, UnixSeconds(row.not_after))
        for member, row in page
        if row is not None
    ]
    ledger.close()
    primary.certmesh("up")
    client = primary.client()
    wait_until(partial(_is_broker_serving, client), "the primary to restart")
    client.close()
    standby.certmesh("up")
    return peers


def _is_broker_serving(client: RawBrokerClient) -> bool:
    return fetch_node_status(client).phase == "serving"


def _is_node_running(node: BenchNode) -> bool:
    return (node.paths.run / "supervisord.pid").exists() and _broker_holds_lock(node)


def _broker_holds_lock(node: BenchNode) -> bool:
    """Return whether a broker still holds the data directory lock."""
    with node.paths.lock.open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _is_standby_caught_up(writer: RawBrokerClient, reader: RawBrokerClient) -> bool:
    return fetch_node_status(reader).sequence >= fetch_node_status(writer).sequence


def _compressed_journal_size_mb(primary: BenchNode, after: int) -> float:
    """Return the compressed size of the journal entries after sequence number `after`."""
    ledger = Ledger.open(primary.paths.ledger, node=primary.name)
    try:
        rows, packed = ledger.read_rows_after_sequence(after, PAGE_BYTES_MAX), 0
        while rows:
            packed += len(
                zlib.compress(
                    b"".join(
                        encode_untagged_struct(convert_row_to_replicated_entry(row)) for row in rows
                    ),
                    1,
                )
            )
            rows = ledger.read_rows_after_sequence(rows[-1].sequence, PAGE_BYTES_MAX)
    finally:
        ledger.close()
    return packed / 1_000_000


def _enroll_new_host(node: BenchNode) -> float:
    """Enroll a new host and return the time at which it received its certificate."""
    host, secret = f"x{secrets.token_hex(4)}", secrets.token_hex(16)
    console, gateway = node.client(), node.client(Service.GATEWAY)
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


def _identify_primary_and_standby(one: BenchNode, other: BenchNode) -> tuple[BenchNode, BenchNode]:
    """Return the two nodes as (primary, standby)."""
    client = one.client()
    wait_until(lambda: fetch_node_status(client).role in ("primary", "standby"), "a role")
    leads = fetch_node_status(client).phase == "serving"
    client.close()
    return (one, other) if leads else (other, one)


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


def _get_worker_pid(client: RawBrokerClient, instance: str) -> int:
    workers = require_reply_type(client.ask(ListWorkers()), WorkersView).workers
    return next(w.pid for w in workers if w.instance == instance and w.pid > 1)

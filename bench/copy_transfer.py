"""Benchmark the delay and the memory of copying a backup between two real nodes."""

import sqlite3
import threading
import time
from contextlib import closing

import msgspec

from bench.ledger_growth import MEGABYTE
from bench.loopback_nodes import BenchNode, running_primary_and_member, wait_until
from bench.process_usage import read_process_tree_pss_mb
from bench.report import BenchmarkResult, summarize_samples
from broker.server.cluster.backup import copy_store
from broker.server.ledger.sqlite.file import read_snapshot
from broker.wire.node import Membership

PADDING_MB = 100
DELAY_S_MAX = 60
SAMPLE_INTERVAL_S = 0.2


def wait_for_first_copy(member: BenchNode) -> None:
    wait_until(lambda: copy_store.list_files(member.paths.kept_backups), "the member's first copy")


def measure() -> list[BenchmarkResult]:
    with running_primary_and_member() as (primary, member):
        wait_for_first_copy(member)
        return [_measure_delay(primary, member), *_measure_memory(primary, member)]


def _measure_delay(primary: BenchNode, member: BenchNode) -> BenchmarkResult:
    mesh_id = msgspec.json.decode(member.paths.membership.read_bytes(), type=Membership).mesh_id
    began = time.perf_counter()
    primary.certmesh("invite", "create", "cedar")
    with read_snapshot(primary.paths.ledger) as connection:
        (sequence,) = connection.execute("SELECT max(sequence) FROM journal").fetchone()

    def has_change() -> bool:
        threading.Event().wait(SAMPLE_INTERVAL_S)
        held = copy_store.describe(copy_store.list_files(member.paths.kept_backups), mesh_id)
        return any(copy.sequence >= sequence for copy in held)

    delay_s = wait_until(has_change, "a copy with the change") - began
    note = "from a command to the member's disk, just after another copy"
    return summarize_samples(
        "copy_delay_s", [delay_s], unit="s", better="lower", target=DELAY_S_MAX, note=note
    )


def _measure_memory(primary: BenchNode, member: BenchNode) -> list[BenchmarkResult]:
    """Return how far each node's memory rises above its earlier level during a large download."""
    _pad_ledger(primary)
    primary.certmesh("invite", "create", "dune")
    pids = {"node": primary.read_supervisord_pid(), "member": member.read_supervisord_pid()}
    samples = {role: [read_process_tree_pss_mb(pid)] for role, pid in pids.items()}
    partial = member.paths.kept_backups / copy_store.PARTIAL_NAME
    began = wait_until(partial.exists, "the download")
    while partial.exists():
        for role, pid in pids.items():
            samples[role].append(read_process_tree_pss_mb(pid))
        threading.Event().wait(SAMPLE_INTERVAL_S)
    took_s = time.perf_counter() - began
    size_mb = max(size for _, size, _ in copy_store.list_files(partial.parent)) / MEGABYTE
    if size_mb < PADDING_MB:
        raise RuntimeError("the member did not store the large copy")
    note = f"while a file of {size_mb:.0f} MB is transferred, which took {took_s:.0f} s"
    return [
        summarize_samples(
            f"copy_{role}_added_mb", [max(pss) - pss[0]], unit="MB", better="lower", note=note
        )
        for role, pss in samples.items()
    ]


def _pad_ledger(primary: BenchNode) -> None:
    """Add random data in small transactions, so that the running broker is not locked out."""
    with closing(sqlite3.connect(primary.paths.ledger, isolation_level=None)) as connection:
        connection.execute("CREATE TABLE padding (data BLOB)")
        for _ in range(PADDING_MB):
            connection.execute("INSERT INTO padding VALUES (randomblob(?))", (MEGABYTE,))

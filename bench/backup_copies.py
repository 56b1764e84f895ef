"""Benchmark what a member writes in a day for its copies of the backup, and how late they are.

Both brokers run in this process on a simulated clock. They write, sign and verify real files.
"""

import os
import tempfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from bench import year_old_mesh
from bench.ledger_growth import MEGABYTE
from bench.loopback_nodes import wait_until
from bench.process_usage import read_disk_writes_mb
from bench.report import BenchmarkResult, summarize_samples
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.units import DAY_S, HOUR_S, UnixSeconds
from broker.server.cluster.backup import fresh_copy
from broker.server.cluster.failover.takeover import run_periodic_failover_tasks
from broker.server.engine.core.batch import Batch
from broker.wire.cluster import copy_transfer as wire
from broker.wire.cluster.backup_copies import (
    BackupCopiesView,
    CopyOffer,
    CopyReport,
    SetBackupCopies,
)
from broker.wire.hosts.roster import HeartbeatAnswer
from broker.wire.ids import Service
from broker.wire.journal.facts import SSHUserCertified
from tests.support.mesh import backup_helpers, guest_helpers
from tests.support.mesh.heartbeats import make_heartbeat_request
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import FakeClock, install_fake_clock

WRITTEN_MB_MAX = 50
STEP_S = 10
"""The default heartbeat interval."""
CHANGE_TIMES_S = tuple(
    hour * HOUR_S + minute * 60 for hour, minute in ((9, 10), (9, 12), (11, 10), (14, 10), (16, 10))
)
"""The times of day at which an operator adds a device."""
SIGN_IN_TIMES_S = range(8 * HOUR_S, 18 * HOUR_S, HOUR_S // 2)
"""The times of day at which a person gets an SSH certificate."""


@dataclass(frozen=True)
class Change:
    kind: str
    at_s: int
    sequence: int


@dataclass(frozen=True)
class StoredCopy:
    at_s: int
    sequence: int
    size_bytes: int
    written_bytes: float


class Simulation:
    """A primary and its keeper, which repeat the same day. It replaces only their workers."""

    def __init__(self, home: Path, clock: FakeClock, lifetime_s: int) -> None:
        self.elapsed_s = 0
        self.changes: list[Change] = []
        self.copies: list[StoredCopy] = []
        self._mesh, self._renewals = year_old_mesh.create(home, clock, lifetime_s)
        self._primary = self._mesh["atlas"].broker
        self._keeper = self._mesh.join("birch", 2).broker
        backup_helpers.run_backups_in_process(self._primary)
        self._mesh.run(5_000, until=self._keeper.subsystems.node.get_remote_primary_endpoint)
        self._send_heartbeat()
        setting = SetBackupCopies("hosts", ("birch",), "bench")
        self._primary.ask(Service.CONSOLE, setting, BackupCopiesView)

    def step(self) -> None:
        self.elapsed_s += STEP_S
        self._mesh.clock.advance(STEP_S * 1000)
        self._primary.dispatch_request_batch([], self._run_schedule)
        backups = self._primary.subsystems.backups
        if backups.copies.running:
            _finish_jobs(self._primary, lambda: not backups.copies.running)
            offer = self._send_heartbeat()
            if offer is None or backups.copies.failure:
                raise RuntimeError(f"no new copy was offered: {backups.copies.failure}")
            self._download(offer)
        if self.elapsed_s % DAY_S in CHANGE_TIMES_S:
            label = f"device{self.elapsed_s}"
            guest_helpers.sign(self._primary, label, f"{label}.home.internal")
            self._note_change("change")
        if self.elapsed_s % DAY_S in SIGN_IN_TIMES_S:
            self._primary.dispatch_request_batch([], self._record_sign_in)
            self._note_change("sign_in")

    def find_delay_s(self, change: Change) -> int:
        """Return how long the change took to reach the keeper, and run on until it has."""
        while self.copies[-1].sequence < change.sequence:
            self.step()
        first = next(copy for copy in self.copies if copy.sequence >= change.sequence)
        return first.at_s - change.at_s

    def close(self) -> None:
        self._primary.ledger.close()
        self._keeper.ledger.close()

    def _run_schedule(self, batch: Batch) -> None:
        subsystems = self._primary.subsystems
        run_periodic_failover_tasks(subsystems.failover, batch, boottime_ms())
        for record in self._renewals.take_due():
            batch.append(record, "host")
        fresh_copy.run_periodic_tasks(subsystems.backups, batch, boottime_ms(), wall_clock_s())

    def _record_sign_in(self, batch: Batch) -> None:
        now = wall_clock_s()
        record = SSHUserCertified(
            label="person",
            key_hash=os.urandom(32).hex(),
            serial=f"{self.elapsed_s:016x}",
            roles=("admin",),
            not_before=now,
            not_after=UnixSeconds(now + 8 * HOUR_S),
            pin=self._primary.creation.pin,
        )
        batch.append(record, "person")

    def _note_change(self, kind: str) -> None:
        self.changes.append(Change(kind, self.elapsed_s, self._primary.ledger.head.sequence))

    def _send_heartbeat(self) -> CopyOffer | None:
        report = CopyReport(self._keeper.subsystems.backups.keeper.held)
        request = replace(make_heartbeat_request(self._mesh, "birch"), copies=report)
        return self._primary.ask(Service.GATEWAY, request, HeartbeatAnswer).copy_offer

    def _download(self, offer: CopyOffer) -> None:
        keeper = self._keeper
        state = self._keeper.subsystems.backups.keeper
        before_mib = read_disk_writes_mb(os.getpid())
        report = wire.ReportCopyOffer("atlas", offer)
        position = keeper.ask(Service.HEARTBEAT, report, wire.CopyDownloadPlan).position
        while position is not None:
            read = wire.ReadCopyChunk(self._mesh["birch"].peer, position)
            chunk = self._primary.ask(Service.GATEWAY, read, wire.CopyChunk)
            store = wire.StoreCopyChunk(position, chunk.data)
            position = keeper.ask(Service.HEARTBEAT, store, wire.CopyDownloadPlan).position
        _finish_jobs(keeper, lambda: state.download is None or state.failure)
        written_bytes = (read_disk_writes_mb(os.getpid()) - before_mib) * 2**20
        if [copy.digest for copy in state.held] != [offer.digest]:
            raise RuntimeError(f"the keeper did not replace its copy: {state.failure}")
        if written_bytes < offer.size_bytes:
            raise RuntimeError("the kernel does not count these writes; set TMPDIR to a disk")
        sequence = state.held[0].sequence
        self.copies.append(StoredCopy(self.elapsed_s, sequence, offer.size_bytes, written_bytes))


def measure() -> list[BenchmarkResult]:
    return [*measure_day(30), *measure_day(1)]


def measure_day(lifetime_days: int) -> list[BenchmarkResult]:
    """Measure the second of two equal days, because the first starts with an unused budget."""
    with (
        tempfile.TemporaryDirectory(prefix="cm-copies-") as home,
        install_fake_clock() as clock,
        closing(Simulation(Path(home), clock, lifetime_days * DAY_S)) as simulation,
    ):
        while simulation.elapsed_s < 2 * DAY_S:
            simulation.step()
        copies = [copy for copy in simulation.copies if copy.at_s > DAY_S]
        changes = [change for change in simulation.changes if change.at_s > DAY_S]
        if not copies:
            raise RuntimeError("the keeper got no copy on the second day")
        delays_min: dict[str, list[float]] = {"change": [], "sign_in": []}
        for change in changes:
            delays_min[change.kind].append(simulation.find_delay_s(change) / 60)
    prefix = f"copies_{lifetime_days}d"
    written_mb = sum(copy.written_bytes for copy in copies) / MEGABYTE
    return [
        summarize_samples(f"{prefix}_written", [written_mb], "MB", at_most=WRITTEN_MB_MAX),
        *(
            summarize_samples(f"{prefix}_{kind}_delay", values, "min")
            for kind, values in delays_min.items()
        ),
    ]


def _finish_jobs(broker: InProcessBroker, is_done: Callable[[], object]) -> None:
    def poll() -> object:
        backup_helpers.collect_deferred_replies(broker)
        return is_done()

    wait_until(poll, "a backup to be written")

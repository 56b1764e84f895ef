"""Simulate a day of activity in a small mesh within minutes, taking resource snapshots.

Atlas and birch are key holders, cedar is a member node, and simulated members join and leave. The
number of live members is the same at every snapshot, so any growth between snapshots is state kept
for departed members.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from broker.common.errors import MeshError
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.ids import Service
from tests.models.churn import resource_measurement
from tests.models.churn.members import LIVE_MEMBERS, SimulatedMembers
from tests.models.churn.resource_measurement import Census
from tests.models.churn.simulated_activity import SimulatedActivity
from tests.support.mesh.in_process_mesh import FakeClock, InProcessMesh, InProcessNode

STEP_S = 10
HOUR_S = 3600
TIMERS = {
    "failover": {"tick": "10s", "grace": "60s", "stagger": "20s"},
    "heartbeat": {"interval": "10s"},
    "notify": {"webhook": "https://hooks.example.org/certmesh"},
    "backup": {"every": "0s", "keep": 3},
    "renewal": {"attempt_every": "1m", "jitter": 0.0},
    "broker": {"worker_dead_after": "60s"},
}
POLICY = PolicyPatch(approval=True, leaf_lifetime_s=HOUR_S, renew_at=0.5)


PeriodicAction = tuple[str, int, int, Callable[[], object]]
"""A periodic action: its name, its period and offset in seconds, and the callable."""


class ResourceSnapshot(msgspec.Struct, frozen=True):
    """Resource usage at one moment, always with the same number of live members."""

    hour: float
    tables: dict[str, int]
    rows: dict[str, dict[str, int]]
    files: dict[str, int]
    descriptors: int
    threads: int
    blocks: int
    resident_kb: int
    journal_bytes: int


@dataclass
class ChurnSimulation:
    """A mesh, its simulated members, and the schedule of actions."""

    mesh: InProcessMesh
    members: SimulatedMembers
    activity: SimulatedActivity
    steps: int = 0
    snapshots: list[ResourceSnapshot] = field(default_factory=list)
    quiet: bool = False
    _healed_at: int = 0
    _down_until: dict[str, int] = field(default_factory=dict)

    @classmethod
    def open(cls, home: Path, clock: FakeClock) -> ChurnSimulation:
        """Create the mesh and enroll the initial members."""
        mesh = InProcessMesh.open(home, clock, "birch", "cedar", **TIMERS)
        members = SimulatedMembers(mesh)
        simulation = cls(mesh, members, SimulatedActivity(members))
        mesh.primary().ask(Service.CONSOLE, SetPolicy(POLICY, "ann"), PolicyView)
        mesh.nominate_standby("birch")
        while len(members.live) < LIVE_MEMBERS:
            members.join()
        return simulation

    @property
    def periodic_actions(self) -> tuple[PeriodicAction, ...]:
        """The schedule of simulated member, worker and operator actions."""
        members, activity, minute = self.members, self.activity, 60
        return (
            ("beat", 2 * minute, 0, members.send_heartbeats),
            ("sweep", 2 * minute, 10, lambda: activity.work(Service.RENEWAL)),
            ("approve", 3 * minute, 20, lambda: activity.work(Service.APPROVAL)),
            ("notify", 3 * minute, 30, lambda: activity.work(Service.NOTIFY)),
            ("pull", 5 * minute, 40, members.renew_overdue_certificates),
            ("join", 6 * minute, 50, members.join),
            ("code", 7 * minute, 70, activity.enroll_with_totp),
            ("invalid requests", 2 * minute, 80, activity.send_invalid_requests),
            ("revoke", 12 * minute, 100, members.revoke),
            ("leave", 12 * minute, 460, members.leave),
            ("rename", 20 * minute, 200, members.rename),
            ("rejoin", 20 * minute, 700, members.rejoin),
            ("void", 10 * minute, 110, members.create_and_revoke_invite),
            ("token", 8 * minute, 130, activity.token),
            ("rekey", 2 * minute, 110, activity.rekey),
            ("lists", 15 * minute, 150, activity.copy_crls_to_member),
            ("backup", 120 * minute, 1800, activity.backup),
            ("cut", 60 * minute, 2400, self._partition_primary),
            ("step down", 60 * minute, 600, activity.step_down),
            *self._disruptive_actions,
        )

    @property
    def _disruptive_actions(self) -> tuple[PeriodicAction, ...]:
        """The schedule of simulated node restarts and primary failures.

        They reset memory and hide leaks, so they stop at the first snapshot.
        """
        if self.snapshots:
            return ()
        minute = 60
        return (
            ("restart cedar", 30 * minute, 300, lambda: self._restart_node("cedar")),
            ("restart birch", 30 * minute, 900, lambda: self._restart_node("birch")),
            ("restart atlas", 30 * minute, 1000, lambda: self._restart_node("atlas")),
            ("fail", 30 * minute, 1300, self._stop_primary),
        )

    def run(
        self, hours: float, marks: int, report: Callable[[ResourceSnapshot], None] | None = None
    ) -> None:
        """Simulate `hours` of activity and take `marks` evenly spaced snapshots."""
        steps = int(hours * HOUR_S // STEP_S)
        for number in range(1, steps + 1):
            self.advance_and_run_due_actions()
            if number % (steps // marks) == 0:
                self.settle_and_take_resource_snapshot()
                if report is not None:
                    report(self.snapshots[-1])

    def run_idle_day(self) -> ResourceSnapshot:
        """Skip ahead 25 idle hours and take another snapshot."""
        self.mesh.clock.advance(25 * HOUR_S * 1000)
        self.quiet = True
        for _ in range(90):
            self.advance_and_run_due_actions()
        self._record_resource_snapshot()
        return self.snapshots[-1]

    @property
    def active_member_count(self) -> int:
        """The number of active members, including the nodes."""
        return len(self.members.live) + len(self.mesh.nodes)

    def bytes_per_journal_entry(self) -> float:
        """Return the disk space per journal entry, including the tables derived from it."""
        first, last = self.snapshots[0], self.snapshots[-1]
        rows = sum(last.rows[host]["journal"] - first.rows[host]["journal"] for host in last.rows)
        return (last.journal_bytes - first.journal_bytes) / max(1, rows)

    def advance_and_run_due_actions(self) -> None:
        """Advance ten seconds and run the actions that are due."""
        self.steps += 1
        self.mesh.clock.advance(STEP_S * 1000)
        self.mesh.step_all_nodes()
        now_s = self.steps * STEP_S
        for host in [h for h, until in self._down_until.items() if now_s >= until]:
            del self._down_until[host]
            self.mesh[host].restart()
        if now_s >= self._healed_at:
            self.mesh.cuts.clear()
        if self.quiet:
            return
        if len([n for n in self.mesh.nodes.values() if self.mesh.is_active_primary(n)]) != 1:
            return  # no single primary right now; the skipped actions are due again soon
        for name, period, phase, act in self.periodic_actions:
            if now_s % period == phase % period // STEP_S * STEP_S:
                self.members.attempt(name, act)

    def settle_and_take_resource_snapshot(self) -> None:
        """Let the mesh settle at the standard member count and take a snapshot."""
        self._wait_for_steady_state()
        self._record_resource_snapshot()

    def _record_resource_snapshot(self) -> None:
        tables, rows = Census().count_module_globals(), {}
        for host, node in self.mesh.nodes.items():
            tables.of(node.broker.dispatcher, host)
            rows[host] = resource_measurement.count_ledger_table_rows(node.broker.paths.ledger)
        self.snapshots.append(
            ResourceSnapshot(
                hour=self.steps * STEP_S / HOUR_S,
                tables=tables.sizes,
                rows=rows,
                files=resource_measurement.count_files_per_directory(self.mesh.home),
                descriptors=resource_measurement.descriptors(),
                threads=resource_measurement.threads(),
                blocks=resource_measurement.count_allocated_blocks(),
                resident_kb=resource_measurement.read_resident_memory_kb(),
                journal_bytes=self._get_total_ledger_size_bytes(),
            )
        )

    def _wait_for_steady_state(self) -> None:
        """Wait for all nodes to be up and in sync, and restore the standard member count."""
        for _ in range(60):
            self.advance_and_run_due_actions()
            if not self._down_until and not self.mesh.cuts and self._are_key_holders_in_sync():
                break
        while len(self.members.live) > LIVE_MEMBERS:
            self.members.revoke()
        while len(self.members.live) < LIVE_MEMBERS:
            self.members.join()
        self.mesh.run(2_000)
        for node in self.mesh.nodes.values():
            node.broker.events.clear()  # held by the test harness, not the broker

    def _are_key_holders_in_sync(self) -> bool:
        serving = [node for node in self.mesh.nodes.values() if self.mesh.is_active_primary(node)]
        return len(serving) == 1 and all(self.mesh.lag(h) == 0 for h in ("atlas", "birch"))

    def _restart_node(self, host: str) -> None:
        if not self.mesh[host].down:
            self.mesh[host].restart()

    def _partition_primary(self) -> None:
        """Partition the primary for five minutes, causing a failover and a later step-down."""
        host = self.mesh.primary().host
        for other in self.mesh.nodes:
            if other != host:
                self.mesh.partition(host, other)
        self._healed_at = self.steps * STEP_S + 300

    def _stop_primary(self) -> None:
        """Stop the primary for five minutes."""
        host = self.mesh.primary().host
        self.mesh[host].down = True
        self._down_until[host] = self.steps * STEP_S + 300

    def _get_total_ledger_size_bytes(self) -> int:
        nodes: list[InProcessNode] = list(self.mesh.nodes.values())
        total = 0
        for node in nodes:
            with suppress(MeshError, FileNotFoundError):
                total += node.broker.paths.ledger.stat().st_size
        return total

    def close(self) -> None:
        """Close the ledgers of all nodes."""
        for node in self.mesh.nodes.values():
            node.broker.ledger.close()

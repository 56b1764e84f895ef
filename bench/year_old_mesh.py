"""An in-process primary on a simulated clock, with 200 hosts and a year of their renewals."""

from dataclasses import dataclass
from pathlib import Path

from bench import ledger_growth
from bench.ledger_growth import HOSTS, YEAR_S
from broker.common.clock import wall_clock_s
from broker.common.units import DAY_S
from broker.wire.journal.facts import AnyFact, BackupCreated
from tests.support.ledger.fact_builders import certificate_issued, member_joined
from tests.support.mesh import guest_helpers
from tests.support.mesh.in_process_mesh import FakeClock, InProcessMesh


@dataclass
class Renewals:
    """Makes the journal records of hosts that renew in turn, after two thirds of a lifetime.

    Their certificates are `template` with a random key and signature, which saves the signing.
    """

    template: bytes
    lifetime_s: int
    started_at: int
    count: int = 0

    def take_due(self) -> list[AnyFact]:
        now = wall_clock_s()
        records: list[AnyFact] = []
        while self.count < (now - self.started_at) * HOSTS // (self.lifetime_s * 2 // 3):
            self.count += 1
            records += ledger_growth.make_renewal_records(
                f"{self.count % HOSTS:032x}",
                f"{self.count:032x}",
                now,
                self.template,
                self.lifetime_s,
            )
        return records


def create(home: Path, clock: FakeClock, lifetime_s: int) -> tuple[InProcessMesh, Renewals]:
    """Create the mesh, with default timers, and advance `clock` by a year."""
    mesh = InProcessMesh.open(home, clock, failover={}, heartbeat={})
    broker = mesh["atlas"].broker
    template = guest_helpers.sign(broker, "printer", "printer.home.internal").leaf
    renewals = Renewals(template, lifetime_s, wall_clock_s())
    for number in range(HOSTS):
        member_id = f"{number:032x}"
        joined = member_joined(f"host{number}", member_id)
        issued = certificate_issued(member_id, f"f{number:x}")
        ledger_growth.append_to_journal(broker.ledger, wall_clock_s(), [joined, issued])
    for day in range(YEAR_S // DAY_S):
        clock.advance(DAY_S * 1000)
        backup = BackupCreated("atlas", f"{day}.cmbackup", f"{day:064x}")
        ledger_growth.append_to_journal(
            broker.ledger, wall_clock_s(), [*renewals.take_due(), backup]
        )
        ledger_growth.archive_old_entries(broker.ledger, broker.paths.ledger, wall_clock_s())
    mesh["atlas"].restart()
    mesh.run(60_000, until=lambda: mesh.is_active_primary(mesh["atlas"]))
    return mesh, renewals

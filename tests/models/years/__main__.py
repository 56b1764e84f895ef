"""Simulate years of operation of a mesh of real processes by advancing their clock."""

import argparse
import signal
import sys
import tempfile
from datetime import datetime
from pathlib import Path

from tests.models.years.mesh import DAY_S, SimulatedYearsMesh
from tests.support.ports import reserve_ports

PORT = reserve_ports()


def main() -> int:
    """Run the simulation and return 1 if any certificate failed verification."""
    parser = argparse.ArgumentParser(prog="python -m tests.models.years", description=__doc__)
    parser.add_argument("--years", type=float, default=11, help="number of years to simulate")
    parser.add_argument("--seed", type=int, default=0, help="seed that selects the failures")
    parser.add_argument(
        "--root-days", type=int, default=3650, help="root certificate lifetime in days"
    )
    arguments = parser.parse_args()
    for number in (signal.SIGINT, signal.SIGTERM):  # background jobs start with SIGINT ignored
        signal.signal(number, lambda *_: sys.exit("stopped"))
    with (
        tempfile.TemporaryDirectory(prefix="cmy-", dir="/tmp") as directory,
        SimulatedYearsMesh(Path(directory), PORT, arguments.seed, arguments.root_days) as mesh,
    ):
        simulate_mesh_until(mesh, mesh.now + int(arguments.years * 365 * DAY_S))
        sys.stdout.write(f"{mesh.passed} passed, {len(mesh.failed)} failed\n")
        return 1 if mesh.failed else 0


def simulate_mesh_until(mesh: SimulatedYearsMesh, until: int) -> None:
    """Advance the simulation to the time `until`, printing the result of each step."""
    while mesh.now < until:
        before = len(mesh.failed)
        event = mesh.advance_to_next_renewal()
        if mesh.root_expires_soon:
            mesh.roll_over_ca()
            mesh.verify_certificates_survive_ca_outage()
            mesh.update_browser_trust()
            event += "; CA rollover"
        day = datetime.fromtimestamp(mesh.now).astimezone().date()
        sys.stdout.write(f"{day}  {event}; {mesh.passed} passed, {len(mesh.failed)} failed\n")
        sys.stdout.writelines(f"    {line}\n" for line in mesh.failed[before:])
        sys.stdout.flush()


if __name__ == "__main__":
    raise SystemExit(main())

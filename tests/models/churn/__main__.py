"""`python -m tests.models.churn --hours 24`: simulate member churn and report resource leaks."""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.models.churn.leak_rules import (
    find_entries_past_expiry,
    find_leaks,
    tables_without_declared_bound,
)
from tests.models.churn.simulation import ChurnSimulation, ResourceSnapshot
from tests.support.mesh.in_process_mesh import install_fake_clock

MARKS = 4
LATE_RSS_SHARE = 0.25
"""Allowed RSS growth in the second half: three ledger caches each fill up to 8 MiB."""


def main() -> int:
    """Run the simulation and return 1 if anything leaked."""
    parser = argparse.ArgumentParser(prog="python -m tests.models.churn", description=__doc__)
    parser.add_argument("--hours", type=float, default=24.0, help="simulated hours")
    parser.add_argument(
        "--marks", type=int, default=MARKS, help="number of resource snapshots to take"
    )
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="cmc-", dir="/tmp") as home,
        install_fake_clock() as clock,
    ):
        day = ChurnSimulation.open(Path(home), clock)
        day.run(args.hours, args.marks, _print_resource_snapshot)
        quiet = day.run_idle_day()
        day.close()
    _print_resource_snapshot(quiet)
    first, last = day.snapshots[0], day.snapshots[-2]
    faults = [
        f"{path}: {before} -> {after}" for path, (before, after) in find_leaks(first, last).items()
    ]
    faults += [
        f"{path}: {size} entries remain after an idle day"
        for path, size in find_entries_past_expiry(quiet, day.active_member_count).items()
    ]
    faults += [
        f"table without a declared bound: {table}" for table in tables_without_declared_bound(last)
    ]
    half, end = day.snapshots[len(day.snapshots) // 2 - 1], last
    if end.resident_kb > half.resident_kb * (1 + LATE_RSS_SHARE):
        faults.append(f"resident memory: {half.resident_kb} -> {end.resident_kb} kB")
    _print_lines(
        f"done: {dict(day.members.done)}", f"rejected: {dict(day.members.refused)}", *faults
    )
    _print_lines(f"journal: {day.bytes_per_journal_entry():.0f} bytes on disk per row")
    _print_lines(f"{args.hours:g} hours, {len(faults)} leaks")
    return 1 if faults else 0


def _print_resource_snapshot(mark: ResourceSnapshot) -> None:
    counted = f"{sum(mark.tables.values())} entries, {mark.blocks} blocks, {mark.resident_kb} kB"
    things = (
        f"{mark.descriptors} descriptors, {mark.threads} threads, {sum(mark.files.values())} files"
    )
    _print_lines(f"hour {mark.hour:5.1f}: {counted}, {things}, ledgers {mark.journal_bytes} bytes")


def _print_lines(*lines: str) -> None:
    sys.stdout.write("".join(line + "\n" for line in lines))
    sys.stdout.flush()


if __name__ == "__main__":
    raise SystemExit(main())

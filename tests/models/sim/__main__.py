"""Simulate whole meshes from many seeds, or run the mutation tests."""

import argparse
import sys

from tests.models.sim.mutants import MUTANTS
from tests.models.sim.parallel_seed_runner import (
    CLEAN,
    ParallelSeedRunner,
    run_mutants_and_report,
    run_seeds_and_report,
)


def main() -> int:
    """Run the requested simulation. Return 1 if an invariant was violated."""
    parser = argparse.ArgumentParser(prog="python -m tests.models.sim", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10_000, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--jobs", type=int, default=2, help="processes")
    parser.add_argument(
        "--mutant", choices=sorted(MUTANTS), default="", help="run with this rule disabled"
    )
    parser.add_argument("--mutants", action="store_true", help="disable each rule in turn")
    args = parser.parse_args()
    seeds = range(args.first, args.first + args.seeds)
    campaign, line = ParallelSeedRunner(args.jobs), ""
    lines = (
        run_mutants_and_report(campaign, seeds)
        if args.mutants
        else run_seeds_and_report(campaign, seeds, args.mutant)
    )
    for line in lines:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()
    campaign.close()
    return 0 if line == CLEAN else 1


if __name__ == "__main__":
    raise SystemExit(main())

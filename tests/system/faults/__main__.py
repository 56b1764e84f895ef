"""Inject seeded faults into real meshes: `python -m tests.system.faults --seeds 500 --minutes 30`.

The last output line is `N passed, N failed`, and the exit status is 1 if any seed failed. A seed
determines the faults and the workload (`--list` prints them), but not operating system timing.
"""

import argparse
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import active_children, get_context

from broker.common.clock import boottime_ms
from tests.system.faults.harness.report import format_injector_statistics
from tests.system.faults.harness.run import SeedResult
from tests.system.faults.harness.schedule import SEEDS_PER_MESH, InjectorWeight, generate_fault_plan
from tests.system.faults.harness.seed_runner import (
    SeedRunner,
    exit_on_sigterm,
    print_line,
    run_seeds_in_worker,
)
from tests.system.faults.injectors.registry import get_all_injectors

PORT = 30_000
PORTS_PER_LANE = 10


def main() -> int:
    """Run or list the seeds given on the command line and return the exit status."""
    exit_on_sigterm()
    args = _build_parser().parse_args()
    first = args.first if args.seed is None else args.seed
    seeds = range(first, first + (args.seeds if args.seed is None else 1))
    if args.list:
        return _print_fault_schedules(seeds, args)
    results = list(_run_fault_seeds_in_parallel(seeds, args))
    for line in format_injector_statistics(results):
        print_line(line)
    failed = [result.plan.seed for result in results if result.violations]
    if failed:
        print_line("failed seeds: " + " ".join(map(str, sorted(failed))))
    print_line(f"{len(results) - len(failed)} passed, {len(failed)} failed")
    return 1 if failed else 0


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.system.faults", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="number of seeds to run")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument(
        "--minutes", type=float, default=0, help="start no new seed after this time"
    )
    parser.add_argument("--lanes", type=int, default=1, help="number of meshes to run in parallel")
    parser.add_argument(
        "--nodes",
        type=int,
        default=0,
        choices=range(4),
        help="nodes per mesh (0: chosen by the seed)",
    )
    parser.add_argument("--only", default="", help="comma-separated injector names")
    parser.add_argument("--patience", type=float, default=1.0, help="multiplier for every timeout")
    parser.add_argument("--port", type=int, default=PORT, help="first port to use")
    parser.add_argument("--keep", action="store_true", help="keep the homes of failed seeds")
    parser.add_argument(
        "--list", action="store_true", help="print the schedules without running them"
    )
    return parser


def _print_fault_schedules(seeds: range, args: argparse.Namespace) -> int:
    only = _parse_selected_injector_names(args)
    choices = [
        InjectorWeight(injector.name, injector.weight)
        for injector in get_all_injectors()
        if not only or injector.name in only
    ]
    for seed in seeds:
        for line in generate_fault_plan(seed, choices, args.nodes).format_lines():
            print_line(line)
    return 0


def _run_fault_seeds_in_parallel(seeds: range, args: argparse.Namespace) -> Iterator[SeedResult]:
    lanes = [_build_parallel_seed_runner(number, args) for number in range(max(1, args.lanes))]
    shares: list[list[int]] = [[] for _ in lanes]
    for number, at in enumerate(range(0, len(seeds), SEEDS_PER_MESH)):
        shares[number % len(lanes)] += seeds[at : at + SEEDS_PER_MESH]
    if len(lanes) == 1:
        yield from lanes[0].run_seeds(shares[0], print_line)
        return
    with ProcessPoolExecutor(len(lanes), mp_context=get_context("spawn")) as pool:
        running = [
            pool.submit(run_seeds_in_worker, *share) for share in zip(lanes, shares, strict=True)
        ]
        try:
            for future in as_completed(running):
                yield from future.result()
        except BaseException:
            # Otherwise the executor would wait for every remaining seed.
            for lane in active_children():
                lane.terminate()
            raise


def _build_parallel_seed_runner(number: int, args: argparse.Namespace) -> SeedRunner:
    deadline_ms = boottime_ms() + int(args.minutes * 60_000) if args.minutes else 0
    port = args.port + number * PORTS_PER_LANE
    return SeedRunner(
        port,
        deadline_ms,
        args.keep,
        args.patience,
        args.nodes,
        _parse_selected_injector_names(args),
    )


def _parse_selected_injector_names(args: argparse.Namespace) -> tuple[str, ...]:
    return tuple(filter(None, args.only.split(",")))


if __name__ == "__main__":
    raise SystemExit(main())

"""Run many simulation seeds in parallel and report the results."""

import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tests.models.sim.fault_injection import WITH_MESH_CHANGES, FaultProfile, run_simulation
from tests.models.sim.mutants import MEASURED, MUTANTS, REDUNDANT_RULES, SAFETY, apply_mutant

BLOCK = 50
TAIL_LINES = 40
CLEAN = "clean"
BASELINE_SUFFIX = " baseline"


@dataclass
class SimulationResults:
    """Aggregated results for a block of seeds."""

    seeds: int = 0
    double_ms: int = 0
    chaos_ms: int = 0
    virtual_ms: int = 0
    standby_disconnections: int = 0
    needless_failovers: int = 0
    violations: list[tuple[int, str]] = field(default_factory=list)

    def merge_results(self, other: SimulationResults) -> None:
        """Add the results of another block."""
        self.seeds += other.seeds
        self.double_ms += other.double_ms
        self.chaos_ms += other.chaos_ms
        self.virtual_ms += other.virtual_ms
        self.standby_disconnections += other.standby_disconnections
        self.needless_failovers += other.needless_failovers
        self.violations += other.violations

    @property
    def dual_primary_percent(self) -> float:
        """The percentage of the fault injection period during which two primaries were serving."""
        return 100 * self.double_ms / max(1, self.chaos_ms)


def run_seed_block(name: str, seeds: range) -> SimulationResults:
    """Run seeds sequentially, with the mutant `name` applied if one is given.

    A name that ends in `BASELINE_SUFFIX` uses the mutant's faults but keeps all rules.
    """
    mutant = MUTANTS.get(name.removesuffix(BASELINE_SUFFIX))
    focus = mutant.focus if mutant else WITH_MESH_CHANGES
    results = SimulationResults()
    with apply_mutant(None if name.endswith(BASELINE_SUFFIX) else mutant):
        for seed in seeds:
            results.merge_results(_run_one_seed(seed, focus))
    return results


def _run_one_seed(seed: int, focus: FaultProfile) -> SimulationResults:
    try:
        world = run_simulation(seed, focus)
    except Exception as error:  # noqa: BLE001 (report the seed for any kind of failure)
        notes = "\n".join(getattr(error, "__notes__", ()))
        text = f"{type(error).__name__}: {error}\n{notes}"
        return SimulationResults(seeds=1, violations=[(seed, text)])
    share = world.dual_primary_time
    times = (share.double_ms, share.total_ms, world.net.now)
    return SimulationResults(1, *times, world.standby_disconnections, world.needless_failovers)


class ParallelSeedRunner:
    """A process pool that runs seeds. With one job, seeds run in the current process."""

    def __init__(self, jobs: int) -> None:
        self.jobs = jobs
        self._pool = ProcessPoolExecutor(jobs, mp_context=get_context("spawn"))

    def run(self, seeds: range, name: str = "") -> SimulationResults:
        """Run all seeds, with the mutant `name` applied if one is given."""
        blocks = [seeds[at : at + BLOCK] for at in range(0, len(seeds), BLOCK)]
        play_block = partial(run_seed_block, name)
        played = map(play_block, blocks) if self.jobs == 1 else self._pool.map(play_block, blocks)
        total = SimulationResults()
        for results in played:
            total.merge_results(results)
        total.violations.sort()
        return total

    def close(self) -> None:
        """Shut down the process pool."""
        self._pool.shutdown()


def run_seeds_and_report(campaign: ParallelSeedRunner, seeds: range, name: str) -> Iterator[str]:
    """Run seeds and yield report lines. The last is `clean` if no invariant was violated."""
    began = time.perf_counter()
    run = campaign.run(seeds, name)
    took_s = time.perf_counter() - began
    yield f"commit {get_current_git_commit()}, seeds {seeds.start} to {seeds.stop - 1}"
    rate, minutes = run.seeds / took_s, run.virtual_ms / max(1, run.seeds) / 60_000
    yield f"{rate:.0f} seeds a second with {campaign.jobs} jobs, {minutes:.1f} virtual minutes each"
    yield f"two primaries were serving for {run.dual_primary_percent:.2f} % of the fault period"
    yield (
        f"{run.needless_failovers} of {run.standby_disconnections} standby disconnections caused "
        "a needless failover"
    )
    if run.violations:
        seed, text = run.violations[0]
        lines = text.splitlines()
        yield f"seed {seed}: {lines[0]}"
        yield from lines[1:][-TAIL_LINES:]
        yield "failing seeds: " + " ".join(str(seed) for seed, _ in run.violations[:50])
    yield f"{len(run.violations)} violations" if run.violations else CLEAN


def run_mutants_and_report(campaign: ParallelSeedRunner, seeds: range) -> Iterator[str]:
    """Yield a table of mutation results. The last line is `clean` if all were detected."""
    complete = True
    yield f"{'disabled rule':20} {'first seed':>10} {'failing':>8}"
    for mutant in (*SAFETY, *REDUNDANT_RULES):
        results = campaign.run(seeds, mutant.name)
        share = 100 * len(results.violations) / results.seeds
        first = str(results.violations[0][0]) if results.violations else "-"
        complete &= bool(results.violations) or mutant in REDUNDANT_RULES
        yield f"{mutant.name:20} {first:>10} {share:7.1f}%  {mutant.rule}"
    yield f"{'two primaries':20} {'with':>9} {'without':>9}"
    for mutant in MEASURED:
        baseline = campaign.run(seeds, mutant.name + BASELINE_SUFFIX)
        results = campaign.run(seeds, mutant.name)
        complete &= results.dual_primary_percent > baseline.dual_primary_percent
        yield (
            f"{mutant.name:20} {baseline.dual_primary_percent:8.2f}% "
            f"{results.dual_primary_percent:8.2f}%  {mutant.rule}"
        )
    yield CLEAN if complete else "a mutant went undetected: use more seeds or improve the oracle"


def get_current_git_commit() -> str:
    """Return the current Git commit, or "unknown"."""
    done = subprocess.run(
        ("git", "rev-parse", "--short", "HEAD"),
        cwd=Path(__file__).parent,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout.strip() or "unknown"

"""Fault harness output: a line per seed, details of each failure, and final statistics."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median

from tests.system.faults.harness.mesh import ProxiedNode
from tests.system.faults.harness.request_attempt_log import RequestAttempt
from tests.system.faults.harness.run import SeedResult

TAIL_LINES = 12
ATTEMPT_LINES = 30
LOGS = ("broker", "gateway", "console", "watchdog", "failover", "supervisord")
VIOLATIONS_SHOWN_MAX = 12


def format_seed_summary(result: SeedResult) -> str:
    """Format the one-line summary of a seed's result."""
    status = "FAIL" if result.violations else "ok  "
    settled = f"{result.settled.settled_ms / 1000:4.1f}" if result.settled else "   -"
    faults = "; ".join(result.faults)
    plan = result.plan
    term = max(result.terms, default=0)
    return (
        f"{status} seed {plan.seed:<6} {plan.size} nodes term {term} {result.answers:4} answers "
        f"settled {settled} s took {result.took_ms / 1000:4.1f} s  {faults}"
    )


def format_seed_failure_report(
    result: SeedResult, attempts: Sequence[RequestAttempt], nodes: Iterable[ProxiedNode]
) -> Iterator[str]:
    """Yield the report for a failed seed: schedule, violations, recent requests and logs."""
    yield from result.plan.format_lines()
    for fault in result.faults:
        yield f"  injected {fault}"
    for violation in result.violations[:VIOLATIONS_SHOWN_MAX]:
        yield f"  WRONG    {violation}"
    if len(result.violations) > VIOLATIONS_SHOWN_MAX:
        yield f"  WRONG    and {len(result.violations) - VIOLATIONS_SHOWN_MAX} more"
    for item in attempts[-ATTEMPT_LINES:]:
        yield f"  request  {item}"
    for node in nodes:
        for program in LOGS:
            yield from _format_log_tail(node.home / "log" / f"{program}.log")
    yield f"  rerun    python -m tests.system.faults --seed {result.plan.seed} --keep"


def _format_log_tail(log: Path) -> Iterator[str]:
    try:
        lines = log.read_text(errors="replace").splitlines()
    except OSError:
        return
    yield f"  --- {log}"
    yield from (f"      {line[:400]}" for line in lines[-TAIL_LINES:])


def format_injector_statistics(results: Iterable[SeedResult]) -> Iterator[str]:
    """Yield one line per injector with its use count and the mesh's recovery times.

    Recovery times come only from seeds with a single fault, so that each has one cause.
    """
    settled: dict[str, list[int]] = defaultdict(list)
    served: dict[str, list[int]] = defaultdict(list)
    used: dict[str, int] = defaultdict(int)
    for result in results:
        if result.settled is None:
            continue
        for name in result.settled.injectors:
            used[name] += 1
        if len(result.settled.injectors) == 1:
            settled[result.settled.injectors[0]].append(result.settled.settled_ms)
            served[result.settled.injectors[0]].append(result.settled.served_ms)
    yield f"{'fault':18} {'used':>5} {'alone':>5} {'settled p50':>12} {'max':>7} {'served p50':>11}"
    for name in sorted(used):
        alone = settled[name]
        if alone:
            yield (
                f"{name:18} {used[name]:5} {len(alone):5} {median(alone) / 1000:10.2f} s "
                f"{max(alone) / 1000:5.1f} s {median(served[name]) / 1000:9.2f} s"
            )
        else:
            yield f"{name:18} {used[name]:5} {0:5}"

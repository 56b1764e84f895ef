"""Benchmark the CPU time of commands, as ratios between commands that run in turns."""

import os
import resource
import subprocess
import sys
from collections.abc import Mapping, Sequence

from bench import baseline
from bench.loopback_nodes import running_single_node_mesh
from bench.report import BenchmarkResult, summarize_samples

ROUNDS = 11
ROWS = 500
BASELINE = "72c9a09"
COMMAND = ("-P", "-c", "from broker.cli.__main__ import main; main()")
"""What the installed `certmesh` script does."""


def measure_command_cost() -> list[BenchmarkResult]:
    """Measure tab completion against `--help`, and a long `status` against an earlier release."""
    results = []
    for name, line in (("command", "st"), ("subcommand", "cert l"), ("option", "cert add web --f")):
        request = {
            "_CERTMESH_COMPLETE": "bash_complete",
            "COMP_WORDS": f"certmesh {line}",
            "COMP_CWORD": str(len(line.split())),
        }
        ratios = [
            _measure_cpu_ms((), request) / _measure_cpu_ms(("--help",), {}) for _ in range(ROUNDS)
        ]
        note = f"completing `{line}`, CPU time"
        results.append(_summarize(f"complete_{name}_vs_help", ratios, 1.5, note))
    return [*results, *_measure_long_status()]


def _measure_long_status() -> list[BenchmarkResult]:
    with baseline.install(BASELINE) as earlier, running_single_node_mesh() as node:
        node.enroll_stand_in_members(ROWS - 1)
        args = ("--home", str(node.paths.home), "status")
        pairs = [
            (_measure_cpu_ms(args, {}), _measure_cpu_ms(args, {}, earlier)) for _ in range(ROUNDS)
        ]
    ratios = [now / before for now, before in pairs]
    return [
        _summarize("status_500_vs_baseline", ratios, 0.35, f"CPU time against `{BASELINE}`"),
        summarize_samples(
            "status_500_cpu_ms", [now for now, _ in pairs], unit="ms", better="lower"
        ),
    ]


def _measure_cpu_ms(
    args: Sequence[str], variables: Mapping[str, str], python: str = sys.executable
) -> float:
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", **variables}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        [python, *COMMAND, *args], env=environment, capture_output=True, check=False
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode not in (0, 3) or not done.stdout:  # 3: some members are offline
        raise RuntimeError(f"{args}: {done.stderr.decode()}")
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000


def _summarize(name: str, ratios: list[float], target: float, note: str) -> BenchmarkResult:
    return summarize_samples(name, ratios, unit="ratio", better="lower", target=target, note=note)

"""Benchmark the CPU time of commands, as ratios between commands that run in turns."""

import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.loopback_nodes import running_single_node_mesh
from bench.report import BenchmarkResult, summarize_samples

ROUNDS = 11
ROWS = 500
BASELINE_COMMIT = "72c9a09"
"""The last release that printed every table with rich. Its `status` runs against the same node."""
COMMAND = (sys.executable, "-P", "-c", "from broker.cli.__main__ import main; main()")
"""What the installed `certmesh` script does."""


def measure_command_cost() -> list[BenchmarkResult]:
    """Measure tab completion against `--help`, and a long `status` against an earlier release."""
    results = []
    for name, line in (("command", "st"), ("subcommand", "cert l")):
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
    with tempfile.TemporaryDirectory() as baseline:
        if not _export_baseline(Path(baseline)):
            sys.stderr.write(f"skipped status: this checkout lacks commit {BASELINE_COMMIT}\n")
            return []
        with running_single_node_mesh() as node:
            node.enroll_stand_in_members(ROWS - 1)
            args = ("--home", str(node.paths.home), "status")
            pairs = [
                (_measure_cpu_ms(args, {}), _measure_cpu_ms(args, {"PYTHONPATH": baseline}))
                for _ in range(1 + ROUNDS)
            ][1:]  # the first round compiles the baseline
    ratios = [now / before for now, before in pairs]
    return [
        _summarize("status_500_vs_baseline", ratios, 0.35, f"CPU time against `{BASELINE_COMMIT}`"),
        summarize_samples(
            "status_500_cpu_ms", [now for now, _ in pairs], unit="ms", better="lower"
        ),
    ]


def _export_baseline(directory: Path) -> bool:
    archive = subprocess.run(
        ["git", "archive", BASELINE_COMMIT, "broker"], capture_output=True, check=False
    )
    if archive.returncode == 0:
        subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return archive.returncode == 0


def _measure_cpu_ms(args: Sequence[str], variables: Mapping[str, str]) -> float:
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", **variables}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run([*COMMAND, *args], env=environment, capture_output=True, check=False)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode not in (0, 3) or not done.stdout:  # 3: some members are offline
        raise RuntimeError(f"{args}: {done.stderr.decode()}")
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000


def _summarize(name: str, ratios: list[float], target: float, note: str) -> BenchmarkResult:
    return summarize_samples(name, ratios, unit="ratio", better="lower", target=target, note=note)

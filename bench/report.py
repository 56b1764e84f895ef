"""Format benchmark results and store them in `bench/out/latest.json`."""

import functools
import os
import platform
import re
import statistics
import subprocess
from collections.abc import Sequence
from pathlib import Path

import msgspec

OUT = Path("bench/out/latest.json")
SCHEMA = "certmesh.bench/1"


class BenchmarkResult(msgspec.Struct, frozen=True):
    """One measurement: the median of `runs` samples and their (lowest, highest) spread.

    Each result records its own commit, because benchmarks can be run separately.
    """

    name: str
    value: float
    unit: str
    better: str
    target: float | None
    runs: int
    spread: tuple[float, float]
    note: str = ""
    commit: str = ""


class BenchmarkReport(msgspec.Struct, frozen=True):
    """The contents of `latest.json`."""

    schema: str
    commit: str
    machine: dict[str, object]
    results: list[BenchmarkResult]


def summarize_samples(
    name: str,
    values: Sequence[float],
    *,
    unit: str,
    better: str,
    target: float | None = None,
    note: str = "",
) -> BenchmarkResult:
    """Return the median of `values` with its spread."""
    return BenchmarkResult(
        name,
        round(statistics.median(values), 4),
        unit,
        better,
        target,
        len(values),
        (round(min(values), 4), round(max(values), 4)),
        note,
        get_current_commit_hash(),
    )


def is_benchmark_target_met(row: BenchmarkResult) -> bool | None:
    """Return whether the target is met, or None if there is no target."""
    if row.target is None:
        return None
    return row.value <= row.target if row.better == "lower" else row.value >= row.target


def format_results_table(rows: Sequence[BenchmarkResult]) -> str:
    """Return the results as aligned text."""
    lines = [f"{'name':34} {'median':>12} {'unit':6} {'target':>9}  {'met':4} spread"]
    for row in rows:
        bound = (
            "-" if row.target is None else f"{'<=' if row.better == 'lower' else '>='}{row.target}"
        )
        met = {None: "-", True: "yes", False: "NO"}[is_benchmark_target_met(row)]
        spread = f"{row.spread[0]:g} .. {row.spread[1]:g} ({row.runs})"
        lines.append(
            f"{row.name:34} {row.value:12g} {row.unit:6} {bound:>9}  {met:4} {spread}"
            + (f"  {row.note}" if row.note else "")
        )
    return "\n".join(lines)


def write(rows: Sequence[BenchmarkResult]) -> Path:
    """Merge `rows` into the saved report and return its path."""
    OUT.parent.mkdir(parents=True, exist_ok=True)
    known = {row.name: row for row in read().results} if OUT.exists() else {}
    known |= {row.name: row for row in rows}
    report = BenchmarkReport(
        SCHEMA, get_current_commit_hash(), _describe_machine(), list(known.values())
    )
    OUT.write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=2))
    return OUT


def read() -> BenchmarkReport:
    """Return the saved report.

    Raises:
        OSError: No report exists.
    """
    return msgspec.json.decode(OUT.read_bytes(), type=BenchmarkReport)


@functools.cache
def get_current_commit_hash() -> str:
    """Return the abbreviated hash of HEAD."""
    found = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False
    )
    return found.stdout.strip() or "unknown"


def _describe_machine() -> dict[str, object]:
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "processor": model[1] if model else "unknown",
        "cores": os.cpu_count(),
        "load": round(os.getloadavg()[0], 1),
        "architecture": platform.machine(),
        "kernel": platform.release(),
        "python": platform.python_version(),
    }

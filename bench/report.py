"""The results of the benchmarks, and `results.json`, from which the manual takes its figures."""

import os
import platform
import re
import statistics
import subprocess
import tomllib
from collections.abc import Sequence
from pathlib import Path

import msgspec

RESULTS = Path(__file__).with_name("results.json")


class BenchmarkResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """A figure from one run of a benchmark, with its target.

    Attributes:
        value: The only sample, or the median if there are several.
        spread: The lowest and the highest sample.
    """

    name: str
    value: float
    unit: str
    samples: int
    spread: tuple[float, float]
    at_most: float | None = None
    at_least: float | None = None

    @property
    def target(self) -> str:
        if self.at_most is not None:
            return f"at most {self.at_most:g}"
        return "" if self.at_least is None else f"at least {self.at_least:g}"

    @property
    def misses_target(self) -> bool:
        is_too_high = self.at_most is not None and self.value > self.at_most
        return is_too_high or (self.at_least is not None and self.value < self.at_least)


class BenchmarkRun(msgspec.Struct, frozen=True):
    """The latest run of one benchmark."""

    release: str
    commit: str
    machine: str
    results: list[BenchmarkResult]


def summarize_samples(
    name: str,
    values: Sequence[float],
    unit: str,
    *,
    at_most: float | None = None,
    at_least: float | None = None,
) -> BenchmarkResult:
    spread = (round(min(values), 4), round(max(values), 4))
    median = round(statistics.median(values), 4)
    return BenchmarkResult(name, median, unit, len(values), spread, at_most, at_least)


def format_results_table(rows: Sequence[BenchmarkResult]) -> str:
    return "\n".join(
        f"{row.name:30} {row.value:10g} {row.unit:4} {row.spread[0]:g} .. {row.spread[1]:g} "
        f"({row.samples})  {row.target}{', MISSED' if row.misses_target else ''}"
        for row in rows
    )


def read() -> dict[str, BenchmarkRun]:
    """Return the saved runs by the name of their benchmark."""
    return msgspec.json.decode(RESULTS.read_bytes(), type=dict[str, BenchmarkRun])


def save(benchmark: str, results: list[BenchmarkResult], python: str) -> None:
    """Replace the saved run of one benchmark, whose nodes ran on the interpreter `python`."""
    run = BenchmarkRun(get_release(), _get_commit(), _describe_machine(python), results)
    content = msgspec.json.encode(dict(sorted((read() | {benchmark: run}).items())))
    RESULTS.write_bytes(msgspec.json.format(content) + b"\n")


def get_release() -> str:
    project = tomllib.loads((RESULTS.parents[1] / "pyproject.toml").read_text(encoding="utf-8"))
    return str(project["project"]["version"])


def _get_commit() -> str:
    command = ["git", "rev-parse", "--short", "HEAD"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def _describe_machine(python: str) -> str:
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    processor = model[1] if model else platform.machine()
    version = subprocess.check_output([python, "--version"], text=True).strip()
    return f"{os.cpu_count()} cores ({processor}) with {version}"

"""Store recovery time measurements in `measured.json` and compare them with their bounds."""

import json
import os
import platform
import shutil
import statistics
import subprocess
from pathlib import Path

import msgspec

from contrib.generate.reliability.marks import ROOT

MEASURED = Path(__file__).with_name("measured.json")


class MeasurementSummary(msgspec.Struct, frozen=True):
    """Summary statistics for one measurement. `bound` applies to the median."""

    name: str
    what: str
    n: int
    median: float
    p99: float
    low: float
    high: float
    bound: float
    unit: str = "s"

    @property
    def is_within_bound(self) -> bool:
        """Whether the median is within the bound."""
        return self.median <= self.bound


class SavedMeasurements(msgspec.Struct, frozen=True):
    """The saved measurements, with their hardware and commit."""

    hardware: str = ""
    commit: str = ""
    figures: tuple[MeasurementSummary, ...] = ()

    def find_by_name(self, name: str) -> MeasurementSummary | None:
        """Return the named measurement, or None if it is missing."""
        return next((figure for figure in self.figures if figure.name == name), None)


def summarize_samples(
    name: str, what: str, values: list[float], bound: float, unit: str = "s"
) -> MeasurementSummary:
    """Summarize a list of samples.

    Raises:
        ValueError: The list is empty.
    """
    if not values:
        raise ValueError(f"no samples for {name}")
    ordered = sorted(values)
    last = ordered[min(len(ordered) - 1, round(0.99 * (len(ordered) - 1)))]
    spread = (ordered[0], ordered[-1])
    median = statistics.median(ordered)
    low, high = (round(value, 3) for value in spread)
    return MeasurementSummary(
        name, what, len(values), round(median, 3), round(last, 3), low, high, bound, unit
    )


def load_saved_measurements(path: Path = MEASURED) -> SavedMeasurements:
    """Return the saved measurements, which are empty if the file does not exist."""
    if not path.exists():
        return SavedMeasurements()
    return msgspec.json.decode(path.read_bytes(), type=SavedMeasurements)


def save_measurements(figures: tuple[MeasurementSummary, ...], path: Path = MEASURED) -> None:
    """Save measurements, replacing those with the same name and keeping the others."""
    names = {summary.name for summary in figures}
    unchanged = tuple(
        summary for summary in load_saved_measurements(path).figures if summary.name not in names
    )
    measured = SavedMeasurements(
        _describe_hardware(),
        _describe_current_git_commit(),
        tuple(sorted((*unchanged, *figures), key=_get_measurement_name)),
    )
    path.write_text(json.dumps(msgspec.to_builtins(measured), indent=1) + "\n", encoding="utf-8")


def _get_measurement_name(one: MeasurementSummary) -> str:
    return one.name


def _describe_hardware() -> str:
    model = "unknown processor"
    for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("model name"):
            model = line.partition(":")[2].strip()
            break
    parts = (f"{os.cpu_count()} x {model}", f"Linux {platform.release()}")
    return ", ".join((*parts, f"Python {platform.python_version()}"))


def _describe_current_git_commit() -> str:
    """Return the `git describe` output, or an empty string outside a Git checkout."""
    if shutil.which("git") is None:
        return ""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return done.stdout.strip()

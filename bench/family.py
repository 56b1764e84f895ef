"""What a process and all its descendants weigh."""

import os
import re
from pathlib import Path


def family_of(pid: int) -> list[int]:
    """Return the process and all that came of it."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(member for child in children for member in family_of(int(child)))]


def pss_mb(pid: int) -> float:
    """Return their memory; what several share counts once."""
    return sum(_kb(member, "Pss") for member in family_of(pid)) / 1024


def own_mb(pid: int) -> list[tuple[str, float]]:
    """Return the programs among them, the heaviest first, with the memory that each has alone."""
    own = [(_program(member), _kb(member, r"Private_\w+") / 1024) for member in family_of(pid)]
    return sorted(own, key=lambda found: -found[1])


def cpu_s(pid: int) -> float:
    """Return the processor time that they took so far, children that ended included."""
    ticks = 0
    for member in family_of(pid):
        fields = Path(f"/proc/{member}/stat").read_text().rpartition(")")[2].split()
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def busy_s(pid: int) -> float:
    """Return the processor time of those that live, to the nanosecond."""
    tasks = [task for each in family_of(pid) for task in Path(f"/proc/{each}/task").iterdir()]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


def written_mb(pid: int) -> float:
    """Return what those that live have given the disk to write."""
    counts = (Path(f"/proc/{member}/io").read_text() for member in family_of(pid))
    return sum(int(text.partition("\nwrite_bytes:")[2].split()[0]) for text in counts) / 2**20


def _program(pid: int) -> str:
    words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    module = words[words.index("-m") + 1] if "-m" in words else words[0]
    return module.rpartition(".")[2]


def _kb(pid: int, line: str) -> int:
    """Return the sum of these lines of what the kernel counts of a process."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(map(int, re.findall(rf"^{line}:\s+(\d+) kB", rollup, re.MULTILINE)))

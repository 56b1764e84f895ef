"""Read the memory, CPU and I/O usage of a process tree from /proc."""

import re
import resource
import time
from collections import Counter
from pathlib import Path

_FILE_MAPPING = re.compile(
    r"^\w+-\w+ (\S+ \w+ \S+ [1-9]\d*) .*?^Rss: +(\d+).*?^Anonymous: +(\d+)",
    re.MULTILINE | re.DOTALL,
)
"""A mapping's permissions, offset, device and inode, and its resident and its copied kilobytes."""


def list_process_tree_pids(pid: int) -> list[int]:
    """Return the PIDs of a process and all its descendants."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(member for child in children for member in list_process_tree_pids(int(child)))]


def read_anonymous_memory_mb(pid: int) -> float:
    """Return the tree's memory that no file backs, which the kernel cannot evict."""
    pids = list_process_tree_pids(pid)
    return sum(_sum_smaps_fields_kb(member, "Pss_Anon") for member in pids) / 1024


def read_memory_mb(pid: int) -> float:
    """Return the PSS that the tree would have if no other program shared its files' pages."""
    file_kb = Counter[str]()
    for member in list_process_tree_pids(pid):
        mappings = _FILE_MAPPING.findall(Path(f"/proc/{member}/smaps").read_text())
        file_kb |= Counter({key: int(rss) - int(anonymous) for key, rss, anonymous in mappings})
    return read_anonymous_memory_mb(pid) + file_kb.total() / 1024


def live_processes_cpu_time_s(pid: int) -> float:
    """Return the CPU time of the running processes, with nanosecond resolution."""
    # This is the clock ID that clock_getcpuclockid(3) returns. It includes exited threads.
    return sum(time.clock_gettime((~member << 3) | 2) for member in list_process_tree_pids(pid))


def read_children_cpu_time_s() -> float:
    """Return the CPU time of this process's descendants that have exited and were waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def read_disk_writes_mb(pid: int) -> float:
    """Return the megabytes that the running processes have written to disk."""
    counts = (Path(f"/proc/{member}/io").read_text() for member in list_process_tree_pids(pid))
    return sum(int(text.partition("\nwrite_bytes:")[2].split()[0]) for text in counts) / 2**20


def _sum_smaps_fields_kb(pid: int, line: str) -> int:
    """Sum the smaps_rollup fields that match the pattern `line`."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(map(int, re.findall(rf"^{line}:\s+(\d+) kB", rollup, re.MULTILINE)))

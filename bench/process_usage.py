"""Read the memory, CPU and I/O usage of a process tree from /proc."""

import contextlib
import os
import re
import time
from pathlib import Path


def list_process_tree_pids(pid: int) -> list[int]:
    """Return the PIDs of a process and all its descendants."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(member for child in children for member in list_process_tree_pids(int(child)))]


def read_process_tree_pss_mb(pid: int) -> float:
    """Return the tree's proportional set size, which counts shared pages once."""
    return sum(_sum_smaps_fields_kb(member, "Pss") for member in list_process_tree_pids(pid)) / 1024


def private_memory_by_process_mb(pid: int) -> list[tuple[str, float]]:
    """Return each process's name and private memory, largest first."""
    own = [
        (_read_program_name(member), _sum_smaps_fields_kb(member, r"Private_\w+") / 1024)
        for member in list_process_tree_pids(pid)
    ]
    return sorted(own, key=lambda found: -found[1])


def total_cpu_time_s(pid: int) -> float:
    """Return the tree's CPU time, including children that have exited."""
    ticks = 0
    for member in list_process_tree_pids(pid):
        fields = Path(f"/proc/{member}/stat").read_text().rpartition(")")[2].split()
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def live_processes_cpu_time_s(pid: int) -> float:
    """Return the CPU time of the running processes, with nanosecond resolution."""
    # This is the clock ID that clock_getcpuclockid(3) returns. It includes exited threads.
    return sum(time.clock_gettime((~member << 3) | 2) for member in list_process_tree_pids(pid))


def count_thread_wakeups(pid: int) -> float:
    """Return how often the running threads have gone to sleep."""
    count = 0
    for member in list_process_tree_pids(pid):
        for status in Path(f"/proc/{member}/task").glob("*/status"):
            with contextlib.suppress(OSError):  # the thread has exited
                _, _, rest = status.read_text().partition("\nvoluntary_ctxt_switches:")
                count += int(rest.split()[0])
    return count


def read_disk_writes_mb(pid: int) -> float:
    """Return the megabytes that the running processes have written to disk."""
    counts = (Path(f"/proc/{member}/io").read_text() for member in list_process_tree_pids(pid))
    return sum(int(text.partition("\nwrite_bytes:")[2].split()[0]) for text in counts) / 2**20


def _read_program_name(pid: int) -> str:
    words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    module = words[words.index("-m") + 1] if "-m" in words else words[0]
    return module.rpartition(".")[2]


def _sum_smaps_fields_kb(pid: int, line: str) -> int:
    """Sum the smaps_rollup fields that match the pattern `line`."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(map(int, re.findall(rf"^{line}:\s+(\d+) kB", rollup, re.MULTILINE)))

"""Reads what the kernel reports about an unresponsive process. See proc(5)."""

import contextlib
from pathlib import Path
from typing import NamedTuple

_STATE = 0
_USER_TICKS = 11
_SYSTEM_TICKS = 12
"""Fields of `stat`, counted from the one after the name."""


class ProcessActivity(NamedTuple):
    """Whether a process computes, polls or waits for a disk.

    Attributes:
        cpu_ticks: The CPU time of the main thread. ZeroMQ's threads run on if that one hangs.
        switches: The context switches of the main thread.
        is_blocked: Some thread is in uninterruptible sleep, which nearly always means disk I/O.
    """

    cpu_ticks: int
    switches: int
    is_blocked: bool = False


def read_activity(pid: int) -> ProcessActivity | None:
    """Return a process's activity, or None if it is unreadable."""
    threads = Path(f"/proc/{pid}/task")
    states = set()
    try:
        main = _read_stat(threads / str(pid))
        status = (threads / f"{pid}/status").read_text(errors="replace").splitlines()
        for thread in threads.iterdir():
            with contextlib.suppress(OSError):  # it has exited
                states.add(_read_stat(thread)[_STATE])
    except OSError:
        return None
    switches = sum(int(line.split()[1]) for line in status if "ctxt_switches:" in line)
    return ProcessActivity(
        int(main[_USER_TICKS]) + int(main[_SYSTEM_TICKS]), switches, "D" in states
    )


def _read_stat(thread: Path) -> list[str]:
    return (thread / "stat").read_text(errors="replace").rpartition(")")[2].split()

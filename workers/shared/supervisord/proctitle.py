"""Sets the command line that `ps` and /proc/PID/cmdline show for a forked process.

The kernel reads it from the original process's argv memory, so the new one must fit there.
"""

import ctypes
import os
from collections.abc import Sequence
from pathlib import Path

_ARG_START = 48
_ARG_END = 49
"""Fields of /proc/PID/stat, counted from 1; see proc_pid_stat(5)."""
_AFTER_NAME = 3


def set_process_title(argv: Sequence[str]) -> None:
    """Overwrite the command line that `ps` shows for this process, truncating it to fit.

    Does nothing if /proc hides the address of the arguments.
    """
    fields = Path("/proc/self/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    if len(fields) <= _ARG_END - _AFTER_NAME:  # under qemu-user
        return
    start, end = (int(fields[number - _AFTER_NAME]) for number in (_ARG_START, _ARG_END))
    if not 0 < start < end:
        return
    line = b"\0".join(os.fsencode(arg) for arg in argv)
    size = end - start
    # Keep the last byte zero, or the kernel reads on into the environment.
    ctypes.memmove(start, line[: size - 1].ljust(size, b"\0"), size)

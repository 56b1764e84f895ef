"""Count a process's open descriptors."""

import os


def count_open_fds(pid: int) -> int:
    """Return the number of file descriptors that a process has open."""
    return len(os.listdir(f"/proc/{pid}/fd"))  # noqa: PTH208 (only the count is needed)

"""Signal and wait for a process that is not our child.

This reads /proc instead of using a pidfd, which some Python builds, kernels and containers lack.
"""

import contextlib
import os
import select
import signal
from pathlib import Path
from typing import Literal

import msgspec

from broker.common.clock import boottime_ms

POLL_INTERVAL_MS = 10
_STATE = 0
_START_TIME = 19
"""Indexes into the fields of /proc/PID/stat that follow the command name."""


class ProcessHandle(msgspec.Struct, frozen=True):
    """A process identified by its PID and start time, so that a reused PID is not signaled."""

    pid: int
    start_time: str

    @classmethod
    def find(cls, pid: int) -> ProcessHandle | None:
        """Return a handle for the process, or None if there is none with this PID."""
        fields = _read_stat_fields(pid)
        return cls(pid, fields[_START_TIME]) if fields else None

    def is_running(self) -> bool:
        return self._read_state() not in {"Z", "X"}

    def is_suspended(self) -> bool:
        """Return whether the process is suspended by SIGSTOP or a tracer."""
        return self._read_state() in {"T", "t"}

    def terminate(self) -> None:
        """Send SIGTERM, ignoring a process that has already exited."""
        self._send_signal(signal.SIGTERM)
        self.resume()  # a suspended process does not handle SIGTERM

    def resume(self) -> None:
        """Send SIGCONT in case the process is suspended."""
        self._send_signal(signal.SIGCONT)

    def wait_for_exit(self, timeout_ms: int) -> bool:
        """Wait up to `timeout_ms` and return whether the process has exited."""
        deadline_ms = boottime_ms() + timeout_ms
        while self.is_running():
            if boottime_ms() >= deadline_ms:
                return False
            select.poll().poll(POLL_INTERVAL_MS)
        return True

    def _send_signal(self, number: signal.Signals) -> None:
        if self.is_running():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def _read_state(self) -> str:
        fields = _read_stat_fields(self.pid)
        return fields[_STATE] if fields and fields[_START_TIME] == self.start_time else "X"


def read_ids(pid: int, kind: Literal["Uid", "Groups"]) -> list[int]:
    """Return a process's UIDs or supplementary groups, or none if it is gone or not visible."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text(encoding="latin-1").splitlines():
            if line.startswith(f"{kind}:"):
                return [int(number) for number in line.split()[1:]]
    return []


def _read_stat_fields(pid: int) -> list[str]:
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return []
    return stat.rpartition(b")")[2].decode().split()

"""Tracks and kills processes that left a hook's process group, for example by `setsid`.

While a hook runs, this process is a child subreaper (see prctl(2)), so orphaned descendants become
its children instead of init's. Nothing that the hook starts can escape its timeout. If the hook
exits in time, any daemon that it started keeps running. The daemon stays a child of this worker and
is reaped after it exits.

This does not cover processes started on the hook's behalf (systemd, cron, at). On a node that does
not run as root, it also cannot kill a process that switched to another user.
"""

import contextlib
import ctypes
import os
import signal
from collections.abc import Iterator
from pathlib import Path

from broker.common.clock import boottime_ms
from broker.common.units import Millis

_PR_SET_CHILD_SUBREAPER = 36
KILL_TIMEOUT_MS = 2000
"""How long to wait for killed processes to exit. One that is blocked on disk I/O takes longer."""
POLL_INTERVAL_MS = 10


class Subreaper:
    """Adopts, kills and reaps the orphaned descendants of hooks."""

    def __init__(self) -> None:
        self._survivors: set[int] = set()
        self._existing_children: frozenset[int] = frozenset()
        self._existing_descendants: frozenset[int] = frozenset()

    @contextlib.contextmanager
    def adopt_orphaned_processes(self) -> Iterator[None]:
        """Act as a child subreaper for the duration of the context."""
        self._survivors = {pid for pid in self._survivors if not _try_reap_child_process(pid)}
        self._existing_children = frozenset(_iter_child_pids())
        # An earlier hook's daemon may lose its parent, and be adopted, while this hook runs.
        self._existing_descendants = frozenset(_iter_descendant_pids())
        prctl = ctypes.CDLL(None).prctl
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            yield
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
            self._survivors |= {
                pid for pid in self._find_new_child_pids() if not _try_reap_child_process(pid)
            }

    def kill_adopted_processes(self, hook_pid: int) -> Iterator[int]:
        """Kill and reap all adopted processes except the hook itself.

        Yields delays in ms for the caller to wait. If it finishes before the timeout, no descendant
        is left, because killing a parent makes its children visible to the next pass.
        """
        deadline_ms = Millis(boottime_ms() + KILL_TIMEOUT_MS)
        while boottime_ms() < deadline_ms:
            remaining = {
                pid
                for pid in self._find_new_child_pids() - self._existing_descendants - {hook_pid}
                if not _try_reap_child_process(pid)
            }
            if not remaining:
                return
            for pid in remaining:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL)
            yield POLL_INTERVAL_MS

    def _find_new_child_pids(self) -> set[int]:
        return set(_iter_child_pids()) - self._existing_children


def _iter_child_pids(parent: int | str = "self") -> Iterator[int]:
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{parent}/task").iterdir():
            with contextlib.suppress(OSError):
                yield from map(int, (task / "children").read_text().split())


def _iter_descendant_pids() -> Iterator[int]:
    pending = list(_iter_child_pids())
    while pending:
        pid = pending.pop()
        yield pid
        pending.extend(_iter_child_pids(pid))


def _try_reap_child_process(pid: int) -> bool:
    try:
        return os.waitpid(pid, os.WNOHANG)[0] == pid
    except ChildProcessError:
        return True

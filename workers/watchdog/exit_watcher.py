"""Detects process exits immediately, even for processes that are not our children.

It uses pidfd_open(2), which requires Linux 5.3 and is blocked in some containers.
"""

import os
from collections.abc import Container, Iterable

import zmq

from workers.shared import pidfd


class ProcessExitWatcher:
    """Watches processes through a poller and reports each exit once."""

    def __init__(self, poller: zmq.Poller) -> None:
        self._poller = poller
        self._watched: dict[int, int] = {}
        self._exited: set[int] = set()
        self.is_unsupported = False

    def set_watched_pids(self, pids: Iterable[int]) -> None:
        """Watch exactly these processes. Sets `is_unsupported` if pidfds are unavailable."""
        wanted = set(pids)
        self._exited &= wanted
        for pid in [pid for pid in self._watched if pid not in wanted]:
            self._unwatch_pid(pid)
        for pid in wanted - self._watched.keys() - self._exited:
            self._watch_pid(pid)

    def record_exited_processes(self, ready: Container[object]) -> bool:
        """Return whether a watched process has exited, given the poller's ready set."""
        exited = [pid for pid, descriptor in self._watched.items() if descriptor in ready]
        for pid in exited:
            self._unwatch_pid(pid)
        self._exited.update(exited)
        return bool(exited)

    def close(self) -> None:
        self.set_watched_pids(())

    def _watch_pid(self, pid: int) -> None:
        try:
            descriptor = pidfd.open_process(pid)
        except ProcessLookupError:
            self._exited.add(pid)
        except OSError:
            self.is_unsupported = True
        else:
            self._watched[pid] = descriptor
            self._poller.register(descriptor, zmq.POLLIN)

    def _unwatch_pid(self, pid: int) -> None:
        descriptor = self._watched.pop(pid)
        self._poller.unregister(descriptor)
        os.close(descriptor)

"""Copies a node's logs to standard output, for `certmesh up --foreground --follow-logs`.

The follower is a process of its own, so that a blocked reader of the output cannot stall
supervisord. It is a fork that shares supervisord's heap.
"""

import contextlib
import gc
import os
import signal
import sys
from pathlib import Path

from broker.common import log_reader
from broker.common.clock import boottime_ms
from broker.common.display.formatting import escape_for_terminal
from broker.common.errors import StorageError
from broker.common.log_reader import LogEntry, LogReader
from broker.common.runtime.parent_death import die_with_parent
from broker.common.runtime.process_handle import ProcessHandle
from broker.wire.monitoring.problems import ProblemCode
from workers.shared.supervisord.proctitle import set_process_title

POLL_INTERVAL_S = 1
RETRY_MS = 60_000
LAST_LINES_TIMEOUT_MS = 2_000
TITLE = "certmesh-log-follower"
_FINISH = signal.SIGUSR1
_BLOCKED = {_FINISH, signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR2}
"""A signal to the whole process group, as from Ctrl-C, must not lose the lines about the stop."""
_FIRST_PRIVATE_DESCRIPTOR = 3


class LogFollower:
    """Prints the lines that are logged after its creation."""

    def __init__(self, directory: Path, *, as_json: bool) -> None:
        self._directory = directory
        self._as_json = as_json
        self._readers = {file: LogReader(file) for file in directory.glob("*.log")}
        for reader in self._readers.values():
            reader.skip_to_end()
        self._retry_at_ms: dict[Path, int] = {}
        self._problems: dict[Path, dict[str, str]] = {}
        self._pid = 0

    def start(self, descriptors: int) -> None:
        """Fork the follower, unless that was done before a SIGHUP restarted supervisord.

        The follower closes supervisord's files and sockets, whose numbers are below `descriptors`.
        """
        if self._pid:
            return
        parent = os.getpid()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED)
        try:
            self._pid = os.fork()
            if not self._pid:
                self._run_and_exit(parent, descriptors)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def finish(self) -> None:
        """Wait for the last lines. The kernel kills the follower when this process exits."""
        with contextlib.suppress(ChildProcessError):  # it has exited, and supervisord reaped it
            is_running = self._pid and os.waitpid(self._pid, os.WNOHANG) == (0, 0)
            if is_running and (process := ProcessHandle.find(self._pid)):
                os.kill(self._pid, _FINISH)
                process.wait_for_exit(LAST_LINES_TIMEOUT_MS)
                os.waitpid(self._pid, os.WNOHANG)

    def print_new_lines(self) -> None:
        for file in self._directory.glob("*.log"):
            if file not in self._readers:
                self._readers[file] = LogReader(file)
        for entry in log_reader.merge(map(self._read, self._readers), log_reader.LEVELS):
            if self._as_json and self._problems:
                problems = list(self._problems.values())
                sys.stdout.write(log_reader.format_json(entry, problems=problems) + "\n")
                self._problems.clear()
            else:
                log_reader.print_entries([entry], as_json=self._as_json)
        sys.stdout.flush()

    def _read(self, file: Path) -> list[LogEntry]:
        """Return a log's new entries. An unreadable log does not hold up the others."""
        if boottime_ms() < self._retry_at_ms.get(file, 0):
            return []
        try:
            return self._readers[file].read_new_entries()
        except StorageError as error:
            self._retry_at_ms[file] = boottime_ms() + RETRY_MS
            sys.stderr.write(f"warning: {escape_for_terminal(error.detail)}\n")
            code = ProblemCode.LOG_UNREADABLE
            self._problems[file] = {"code": code, "text": error.detail, "subject": ""}
            return []

    def _run_and_exit(self, parent: int, descriptors: int) -> None:
        try:
            gc.freeze()  # see `child` for why supervisord's objects must not be finalized
            os.closerange(_FIRST_PRIVATE_DESCRIPTOR, descriptors)
            os.setresuid(*[os.geteuid()] * 3)  # keep no other user ID
            die_with_parent()
            set_process_title([TITLE])
            is_finishing = False
            while not is_finishing and os.getppid() == parent:
                is_finishing = signal.sigtimedwait({_FINISH}, POLL_INTERVAL_S) is not None
                if is_finishing:
                    self._retry_at_ms.clear()
                self.print_new_lines()
        finally:
            os._exit(0)

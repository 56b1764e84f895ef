"""Tests for telling a running process from a frozen one by its kernel activity counters."""

import os
import signal
import subprocess
import sys

from tests.support.polling import eventually
from workers.watchdog.cpu_activity import read_activity_counters

POLLING_PROGRAM = "import time\nwhile True: time.sleep(0.001)"
UNUSED_PID = 2**22 + 1
"""One more than the highest pid that Linux assigns."""


def test_activity_counters_change_for_a_polling_process_until_sigstop() -> None:
    """The process uses almost no CPU time, like a broker that waits for its database."""
    with subprocess.Popen([sys.executable, "-c", POLLING_PROGRAM]) as process:
        try:
            before = read_activity_counters(process.pid)
            eventually(lambda: read_activity_counters(process.pid) != before)
            os.kill(process.pid, signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            frozen = read_activity_counters(process.pid)
            assert frozen is not None
            assert all(read_activity_counters(process.pid) == frozen for _ in range(100))
        finally:
            process.kill()


def test_activity_counters_are_none_for_a_missing_process() -> None:
    assert read_activity_counters(UNUSED_PID) is None

"""Time limits and polling helpers for tests that wait for a condition."""

import os
import socket
import threading
from collections.abc import Callable
from pathlib import Path

from broker.common.clock import boottime_ms

TIME_SCALE = float(os.environ.get("TEST_TIME_SCALE", "1"))
"""The factor for the limit of `eventually`, for `PATIENCE_S` and for each test's timeout."""
WITHIN_S = 30
PATIENCE_S = WITHIN_S * TIME_SCALE
"""The timeout of a call that must succeed. Only a failing test waits this long."""
PATIENCE_MS = int(PATIENCE_S * 1000)
FOREVER_S = 3600
"""Longer than any test may run. To show that code does not wait for a timer, set it to this."""
FOREVER_MS = FOREVER_S * 1000
POLL_S = 0.01
POLL_S_MAX = 2.0
"""The longest poll interval. Expensive probes back off so as not to starve the code under test."""


def eventually[T](probe: Callable[[], T], within_s: float = WITHIN_S) -> T:
    """Poll `probe` and return its first truthy result.

    An `AssertionError` from the probe counts as "not yet". The last one is shown on timeout.

    Raises:
        AssertionError: No truthy result within `within_s` seconds, times `TIME_SCALE`.
    """
    within_s *= TIME_SCALE
    never = threading.Event()
    deadline_ms = boottime_ms() + within_s * 1000
    while True:
        seen: object
        asked_ms = boottime_ms()
        try:
            value = probe()
        except AssertionError as error:
            seen = error
        else:
            if value:
                return value
            seen = value
        now_ms = boottime_ms()
        if now_ms >= deadline_ms:
            raise AssertionError(f"condition not met within {within_s} s, last seen: {seen!r}")
        never.wait(min(max(POLL_S, 3 * (now_ms - asked_ms) / 1000), POLL_S_MAX))


def assert_stays_true(probe: Callable[[], object], for_s: float) -> None:
    """Assert that `probe` stays truthy for `for_s` seconds.

    Use only to show that nothing happens.
    """
    never = threading.Event()
    deadline_ms = boottime_ms() + for_s * 1000
    while boottime_ms() < deadline_ms:
        value = probe()
        assert value, f"no longer true: {value!r}"
        never.wait(POLL_S)


def accepts_connections(path: Path) -> bool:
    """Return whether a server listens on the Unix socket `path`, whose file appears earlier."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def list_child_pids() -> set[int]:
    """Return the pids of this process's children, zombies included."""
    pids: set[int] = set()
    for task in Path("/proc/self/task").iterdir():
        try:
            pids.update(int(pid) for pid in (task / "children").read_text().split())
        except FileNotFoundError:
            continue  # the thread has exited
    return pids

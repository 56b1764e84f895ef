"""Wakes supervisord, so that it reaps and restarts processes without its one-second delay.

Any output from a child interrupts supervisord's poll. While processes are changing state, a thread
therefore writes one byte to standard error every 50 ms. The thread also monitors the watchdog: if
the main loop hangs, it exits the process and supervisord starts a new one.
"""

import contextlib
import os
import threading

from broker.common.clock import boottime_ms
from broker.common.runtime.exit_codes import Exit

TICK_S = 0.05
IDLE_INTERVAL_S = 10.0
BUSY_MS = 2_000
"""How long to tick after a wakeup. It covers supervisord's one-second timers."""
HUNG_S = 30.0
"""Exit if the main loop makes no progress for this long. System suspend does not count."""


class SupervisorWakeupThread:
    """The thread that wakes supervisord.

    The watchdog's main loop must call `record_main_loop_progress` regularly.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._woken = threading.Event()
        self._is_stopping = False
        self._busy_until_ms = 0
        self._waited_s = 0.0
        self._thread = threading.Thread(target=self._run, name="ticker", daemon=True)

    def start(self) -> None:
        self.start_wakeup_burst()
        self._thread.start()

    def stop(self) -> None:
        self._is_stopping = True
        self._woken.set()
        self._thread.join(1)

    def start_wakeup_burst(self) -> None:
        """Keep waking supervisord for `BUSY_MS`, because a process has exited or is starting."""
        was_busy = self.is_sending_wakeups
        self._busy_until_ms = boottime_ms() + BUSY_MS
        if not was_busy:
            self._woken.set()

    @property
    def is_sending_wakeups(self) -> bool:
        """Whether the thread is currently writing a byte every `TICK_S` to wake supervisord."""
        return boottime_ms() < self._busy_until_ms

    def record_main_loop_progress(self) -> None:
        """Record that the main loop has completed an iteration."""
        self._waited_s = 0.0

    def _run(self) -> None:
        while not self._is_stopping:
            pause_s = IDLE_INTERVAL_S
            if self.is_sending_wakeups:
                pause_s = TICK_S
                with contextlib.suppress(OSError):
                    os.write(self._descriptor, b".")
            began_ms = boottime_ms()
            if self._woken.wait(pause_s):
                self._woken.clear()
            # A wakeup or a change of the wall clock shortens the wait, and a suspend lengthens it.
            self._waited_s += min(pause_s, (boottime_ms() - began_ms) / 1000)
            if self._waited_s >= HUNG_S:
                os._exit(Exit.FAILED)

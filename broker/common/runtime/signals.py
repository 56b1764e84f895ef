"""Deliver stop signals through a readable file descriptor.

With pyzmq, a poll interrupted by a handler that only sets a flag resumes for its full timeout, so
the signal must wake the poller through a descriptor. The first SIGTERM or SIGINT requests a clean
stop. The second exits immediately.
"""

import contextlib
import os
import signal
import socket
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any, Self

from broker.common.runtime.exit_codes import Exit

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_Disposition = Callable[[int, FrameType | None], Any] | int | None


class StopSignal:
    """A context manager whose descriptor becomes readable on a stop signal. Main thread only."""

    def __init__(self) -> None:
        self._requested = False
        self._previous: dict[signal.Signals, _Disposition] = {}
        self._previous_wakeup = -1
        self._reader, self._writer = socket.socketpair()
        self._reader.settimeout(0)
        self._writer.settimeout(0)

    def __enter__(self) -> Self:
        self._previous_wakeup = signal.set_wakeup_fd(
            self._writer.fileno(), warn_on_full_buffer=False
        )
        for signum in _STOP_SIGNALS:
            self._previous[signum] = signal.signal(signum, self._handle_signal)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for signum, previous in self._previous.items():
            signal.signal(signum, previous)
        signal.set_wakeup_fd(self._previous_wakeup)
        self._reader.close()
        self._writer.close()

    def fileno(self) -> int:
        """Return the descriptor to poll. It stays readable once a stop was requested."""
        return self._reader.fileno()

    def requested(self) -> bool:
        """Return whether a stop was requested.

        This also discards wakeups from other signals, such as a hook's SIGCHLD, which would
        otherwise make every later poll return immediately.
        """
        if not self._requested:
            with contextlib.suppress(BlockingIOError):
                self._reader.recv(512)
        return self._requested

    def _handle_signal(self, signum: int, frame: FrameType | None) -> None:
        del signum, frame
        if self._requested:
            os._exit(Exit.INTERRUPTED)
        self._requested = True
        # Write another byte, because `requested` may just have consumed the interpreter's.
        with contextlib.suppress(BlockingIOError):
            self._writer.send(b"\0")

"""Wake a polling loop from another thread."""

import contextlib
import os


class PollWakeupEvent:
    """An eventfd that is readable from `set` until `clear`.

    The descriptor is closed only when the last reference is dropped, so a thread that finishes late
    cannot write to a reused descriptor number.
    """

    def __init__(self) -> None:
        self._descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def __del__(self) -> None:
        os.close(self._descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def set(self) -> None:
        """Wake the current or the next poll."""
        os.eventfd_write(self._descriptor, 1)

    def clear(self) -> bool:
        """Consume all pending wakeups, and return whether there were any."""
        with contextlib.suppress(BlockingIOError):
            return os.eventfd_read(self._descriptor) > 0
        return False

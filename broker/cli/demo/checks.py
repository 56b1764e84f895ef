"""Assertions and polling for demo steps."""

import threading
from collections.abc import Callable
from pathlib import Path

from broker.common.clock import boottime_ms

POLL_INTERVAL_S = 0.05


class StepError(Exception):
    """A check in a demo step failed.

    Args:
        reason: One sentence that states what was expected and what happened.
        hint: A command that shows details or fixes the problem.
        log: The log file whose last lines are printed.
    """

    def __init__(self, reason: str, *, hint: str = "", log: Path | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.hint = hint
        self.log = log


def fail_step_unless(
    condition: object, reason: str, *, hint: str = "", log: Path | None = None
) -> None:
    """Raise `StepError` unless `condition` is true."""
    if not condition:
        raise StepError(reason, hint=hint, log=log)


def poll_until[T](
    expected: str, probe: Callable[[], T | None], timeout_s: float, *, log: Path | None = None
) -> T:
    """Call `probe` until it returns something other than None or False, and return that value.

    Raises:
        StepError: The timeout expired. The message includes the probe's last error, if any.
    """
    deadline_ms = boottime_ms() + int(timeout_s * 1000)
    last_error = ""
    while True:
        try:
            result = probe()
            last_error = ""
        except StepError as error:
            result = None
            last_error = f" ({error.reason})"
        if result is not None and result is not False:
            return result
        if boottime_ms() >= deadline_ms:
            raise StepError(
                f"timed out after {timeout_s:g} s waiting for: {expected}{last_error}", log=log
            )
        sleep_between_polls(POLL_INTERVAL_S)


def sleep_between_polls(seconds: float) -> None:
    threading.Event().wait(seconds)

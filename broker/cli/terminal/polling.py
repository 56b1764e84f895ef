"""Refresh a display periodically, and poll for a condition with a timeout."""

import select
import sys
from collections.abc import Callable
from typing import NoReturn

from broker.cli.terminal.output import Screen
from broker.cli.terminal.progress import show_progress
from broker.common.clock import boottime_ms
from broker.common.errors import MeshError

REDRAW_INTERVAL_MS = 2000
BEGIN_FRAME = "\x1b[?2026h\x1b[H\x1b[2J"
END_FRAME = "\x1b[?2026l"
"""Clear the screen inside a synchronized update (contour-terminal, Synchronized Output).

Terminals that do not support the update sequences ignore them.
"""
POLL_INTERVAL_MS = 200
"""Role changes take seconds, so this interval adds no noticeable delay."""


def redraw_forever(screen: Screen, draw: Callable[[], object]) -> NoReturn:
    """Call `draw` every two seconds until interrupted.

    Errors are displayed instead of raised, since an unresponsive node may be what the user is
    watching.
    """
    sleeper = select.poll()
    on_terminal = sys.stdout.isatty() and not screen.json
    while True:
        if on_terminal:
            sys.stdout.write(BEGIN_FRAME)
        try:
            draw()
        except MeshError as error:
            if screen.json:
                screen.print_json("error", {"code": error.code.value, "detail": error.detail})
            else:
                screen.line(error.detail)
        sys.stdout.write(END_FRAME if on_terminal else "")
        sys.stdout.flush()
        sleeper.poll(REDRAW_INTERVAL_MS)


def poll_until_result_or_timeout[T](probe: Callable[[], T | None], timeout_ms: int) -> T | None:
    """Call `probe` until it returns a value other than None; return None on timeout.

    `probe` is called at least once. Retryable errors are retried, because nodes are often busy or
    restarting during a role change.

    Raises:
        MeshError: The error is not retryable, or persisted until the timeout.
    """
    deadline_ms = boottime_ms() + timeout_ms
    sleeper = select.poll()
    with show_progress("waiting"):
        while True:
            try:
                result = probe()
            except MeshError as error:
                if not error.retryable or boottime_ms() > deadline_ms:
                    raise
                result = None
            if result is not None or boottime_ms() >= deadline_ms:
                return result
            sleeper.poll(POLL_INTERVAL_MS)

"""Let a command clean up after Ctrl-C, a hangup or SIGTERM."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)


@contextmanager
def raise_once() -> Iterator[Callable[[], None]]:
    """Raise on the first signal, and yield what turns that off. A hangup often comes twice."""

    def ignore_signals() -> None:
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN)

    def interrupt(_number: int, _frame: object) -> None:
        ignore_signals()
        raise KeyboardInterrupt

    handlers = {number: signal.signal(number, interrupt) for number in _SIGNALS}
    try:
        yield ignore_signals
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)

"""`PollWakeupEvent`, a file descriptor that wakes a poller."""

import os
import select

import pytest

from broker.common.runtime.wakeup import PollWakeupEvent


def is_readable(wakeup: PollWakeupEvent) -> bool:
    return bool(select.select([wakeup], [], [], 0)[0])


def test_wakeup_stays_readable_until_cleared() -> None:
    wakeup = PollWakeupEvent()
    assert (is_readable(wakeup), wakeup.clear()) == (False, False)
    wakeup.set()
    wakeup.set()
    assert (is_readable(wakeup), wakeup.clear(), is_readable(wakeup)) == (True, True, False)


def test_wakeup_closes_only_with_its_last_reference() -> None:
    """A late thread must not write to a descriptor number that has been reused."""
    wakeup = PollWakeupEvent()
    number, late = wakeup.fileno(), wakeup.set
    del wakeup
    os.fstat(number)
    del late
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(number)

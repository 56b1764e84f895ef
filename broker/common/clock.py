"""The only module that reads a clock.

Intervals and leases use the boot-time clock, which includes suspend and never jumps. Wall time is
used only for comparison with certificate validity periods.
"""

import time
from time import CLOCK_MONOTONIC

from broker.common.units import Millis, UnixSeconds


def boottime_ms() -> Millis:
    """Return milliseconds since boot, suspend included."""
    return Millis(time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000)


def monotonic_ms() -> int:
    """Return milliseconds since boot without suspend, for comparison with systemd's timestamps."""
    return time.clock_gettime_ns(CLOCK_MONOTONIC) // 1_000_000


def wall_clock_s() -> UnixSeconds:
    """Return wall time in whole seconds."""
    return UnixSeconds(int(time.time()))  # noqa: TID251 (this module is the clock)

"""Time units, kept separate from `common.clock` so that sans-IO code never imports `time`."""

from typing import NewType

Millis = NewType("Millis", int)
"""Milliseconds on one machine's boot-time clock. Never sent to another machine."""

UnixSeconds = NewType("UnixSeconds", int)
"""Whole seconds of wall time, only for comparison with certificate validity."""

HOUR_S = 3_600
DAY_S = 86_400

BACKDATE_S = 60
"""notBefore is backdated by this much, so that a peer with a slow clock accepts it at once."""


def compute_backoff_ms(doublings: int, first_ms: int, max_ms: int) -> int:
    """Return `first_ms`, doubled that many times, but at most `max_ms`."""
    return min(first_ms << min(max(doublings, 0), 32), max_ms)


def compute_due_time(not_before: int, not_after: int, fraction: float) -> UnixSeconds:
    """Return when a host, service or SSH certificate has used `fraction` of its lifetime."""
    issued_at = not_before + BACKDATE_S
    return UnixSeconds(int(issued_at + (not_after - issued_at) * fraction))


def compute_overdue_notice_s(lifetime_s: int) -> int:
    """Return how long before its expiry a certificate that an ACME client renews is overdue.

    Most clients renew at two thirds of the lifetime, and this allows them another tenth.
    """
    return lifetime_s * 7 // 30

"""Decide when the members' copy of the backup is renewed: by urgency, within a byte budget."""

from enum import IntEnum
from typing import NamedTuple

from broker.common.units import DAY_S

DAILY_BUDGET_BYTES = 48_000_000
"""Below the documented 50 MB, because a copy's size is estimated from the previous one."""
ROUTINE_BUDGET_BYTES = 20_000_000
"""The daily rate of copies that are not urgent, which leaves the rest for an operator's changes."""
BURST_BYTES = 36_000_000


class Urgency(IntEnum):
    """How soon a change must be in a copy. The value is the least age of the last one, in s."""

    MINUTE = 15
    HOUR = 3000
    DAY = DAY_S


class WrittenCopy(NamedTuple):
    at: int
    size_bytes: int


_ROUTINE_EVENTS = {
    Urgency.HOUR: "approval.pending login.used ssh.user_certified",
    Urgency.DAY: """
        acme.authorized acme.ordered acme.refused action.refused approval.expired auth.failed
        backup.created ca.half_given ca.locked ca.unlock_failed ca.unlocked
        certificate.renewal_failed certificate.renewed certificate.served guest.served
        join.refused member.duties_changed request.forwarded ssh.host_certified
        service.renewal_requested
    """,
}
EVENT_URGENCY = {event: key for key, events in _ROUTINE_EVENTS.items() for event in events.split()}
"""Other events are urgent by default, so a new kind of record is copied without being declared."""


def list_recent(spent: tuple[WrittenCopy, ...], now: int) -> tuple[WrittenCopy, ...]:
    return tuple(one for one in spent if 0 <= now - one.at < DAY_S)


def is_due(urgency: Urgency, spent: tuple[WrittenCopy, ...], now: int) -> bool:
    """Return whether to write a copy now. `spent` lists the earlier ones, oldest first."""
    is_too_soon = bool(spent) and 0 <= now - spent[-1].at < urgency
    return not is_too_soon and is_affordable(urgency, spent, now)


def is_affordable(urgency: Urgency, spent: tuple[WrittenCopy, ...], now: int) -> bool:
    """Return whether another copy fits into the budget of the last 24 hours.

    Routine copies are evenly spaced. Urgent ones do not wait until `BURST_BYTES` are used. The rest
    of the budget is spread over the day, so that a busy hour does not stop all copies.
    """
    if not spent or now < spent[-1].at:  # the clock may have been set back
        return True
    age_s = now - spent[-1].at
    size_bytes = spent[-1].size_bytes
    if age_s >= DAY_S * max(1, size_bytes / DAILY_BUDGET_BYTES):
        return True
    used = sum(one.size_bytes for one in list_recent(spent, now))
    if used + size_bytes > DAILY_BUDGET_BYTES:
        return False
    if used > BURST_BYTES:
        return age_s >= DAY_S * size_bytes / (DAILY_BUDGET_BYTES - BURST_BYTES)
    return urgency is Urgency.MINUTE or age_s >= DAY_S * size_bytes / ROUTINE_BUDGET_BYTES

"""When the CA is close to expiry, and when a renewal or a backup is overdue."""

from broker.common.units import DAY_S, HOUR_S

CA_EXPIRY_WARNINGS_S = (365 * DAY_S, 30 * DAY_S, 7 * DAY_S)
"""Lead times of the warnings about the expiry of the CA.

The first is a year, because the operator may have to find a passphrase or distribute a new root to
devices that are rarely online.
"""


def is_renewal_overdue(renew_at: int | None, not_after: int | None, now: int) -> bool:
    """Return whether renewal is late by over a third of the time from due date to expiry."""
    if renew_at is None or not_after is None:
        return False
    return now > renew_at + (not_after - renew_at) / 3


def is_backup_overdue(created_at: int, every_s: int, now: int) -> bool:
    """Return whether two scheduled backups are missing, with an hour for the second to finish."""
    return every_s > 0 and now - created_at > 2 * every_s + HOUR_S

"""The period after expiry in which a host may still renew with its old key."""

from broker.common.sentences import Command, Wording
from broker.common.units import DAY_S
from broker.wire.authority.policy import GRACE_S_MAX, Policy
from broker.wire.authority.profiles import INITIAL_GRACE_S

STEP_S = 30 * DAY_S
"""Advice is rounded up to this, so that it does not change from one day to the next."""


def covers(policy: Policy, overdue_s: int) -> bool:
    return policy.expired_grace_s > 0 and overdue_s <= policy.expired_grace_s


def suggest_command(policy: Policy, overdue_s: int) -> Wording:
    """Return a command that changes the period to one that covers a host, or "" if none can."""
    rounded_s = ((max(overdue_s, 0) + DAY_S) // STEP_S + 1) * STEP_S
    grace_s = min(max(rounded_s, INITIAL_GRACE_S[policy.profile]), GRACE_S_MAX)
    if grace_s == policy.expired_grace_s:
        grace_s -= DAY_S
    if grace_s <= overdue_s:
        return ""
    return Command(f"certmesh ca policy set expired_grace={grace_s // DAY_S}d")

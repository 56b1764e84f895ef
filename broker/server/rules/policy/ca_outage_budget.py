"""Compute how long the mesh keeps working without a CA, and whether that meets the policy.

The policy's required duration is called the outage budget.

This is the only implementation of the formula; status, compliance and policy warnings all use it.

Every active member counts, even if it is new, offline or overdue, because the guarantee covers all
of them; a permanently offline host should be revoked. A member's limit is the earliest expiry of
anything its services check (see `broker.wire.certificates.expiry_dates`), using the certificate
that it actually serves rather than the last one issued. The grace period after expiry does not
count, because it requires a CA.
"""

import shlex

from broker.common import duration
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import UnixSeconds
from broker.server.rules.policy import expired_grace
from broker.server.rules.policy.renewal_schedule import PULL_DELAY_FRACTION
from broker.wire.authority.policy import Policy
from broker.wire.certificates.expiry_dates import CRL_PARTS
from broker.wire.command_spans import pack
from broker.wire.node import MemberListEntry, OutageToleranceView

LIFETIME_S_MAX = 366 * 86_400
ADVICE_LENGTH_MAX = 1024
REASON_LENGTH_MAX = 400


def compute_survivable_ca_outage_s(policy: Policy) -> int:
    """Return how many seconds a member that renews on time can survive a CA outage.

    The worst case is the validity left when renewal is due, minus the time that a member waits for
    a CA-initiated renewal before it requests one. Failed attempts are not included; failing members
    are reported individually.
    """
    return _compute_outage_tolerance_s(policy.leaf_lifetime_s, policy.renew_at)


def _compute_outage_tolerance_s(lifetime_s: int, renew_at: float) -> int:
    return int(lifetime_s * max(0.0, 1 - renew_at - PULL_DELAY_FRACTION))


def suggest_settings(policy: Policy) -> Wording:
    """Suggest settings with which members survive the CA outage that the policy requires.

    Returns "" if that outage budget is already met. Each suggested value is rounded conservatively
    and is sufficient on its own.
    """
    plan_s = compute_survivable_ca_outage_s(policy)
    budget_s = policy.outage_budget_s
    if plan_s >= budget_s:
        return ""
    first, *others = _suggest_for_budget(policy)
    alternatives = f" (or {', or '.join(others)})" if others else ""
    return Sentence(
        t"a host that renews on time keeps working for only "
        t"{duration.format_duration_floor(plan_s)} without a CA, but outage_budget is "
        t"{duration.format_duration_floor(budget_s)}: "
        t"{Command(f'certmesh ca policy set {first}')}{alternatives}"
    )


def _suggest_for_budget(policy: Policy) -> list[str]:
    budget_s = policy.outage_budget_s
    suggestions = []
    reserve = 1 - policy.renew_at - PULL_DELAY_FRACTION
    if reserve > 0:
        # Add two seconds, because both the quotient and the resulting tolerance are rounded down.
        needed_s = int(budget_s / reserve) + 2
        if duration.round_seconds_up_to_display_unit(needed_s) <= LIFETIME_S_MAX:
            suggestions.append(f"leaf_lifetime={duration.format_duration_ceil(needed_s)}")
    fraction = int((1 - PULL_DELAY_FRACTION - budget_s / policy.leaf_lifetime_s) * 100) / 100
    if fraction > 0 and _compute_outage_tolerance_s(policy.leaf_lifetime_s, fraction) >= budget_s:
        suggestions.append(f"renew_at={fraction:g}")
    return [
        *suggestions,
        f"outage_budget={duration.format_duration_floor(compute_survivable_ca_outage_s(policy))}",
    ]


def assess_outage_tolerance(
    policy: Policy,
    weakest: MemberListEntry | None,
    short_members: int,
    *,
    now: UnixSeconds,
    ca_not_after: int | None,
    timer_s: int = 0,
) -> OutageToleranceView:
    """Compare how long the mesh would survive a CA outage with what the policy requires.

    Args:
        policy: The active policy.
        weakest: The active member that expires first; None if no member has a certificate.
        short_members: The number of members that expire within the budget.
        now: Wall-clock time.
        ca_not_after: The issuing certificate's expiry; None if this node does not have it.
        timer_s: The longest interval of a timer member, by which its renewal can be late.
    """
    timer_plan_s = max(0, int(policy.leaf_lifetime_s * (1 - policy.renew_at)) - timer_s)
    plan_s = min(compute_survivable_ca_outage_s(policy), timer_plan_s)
    budget_s = policy.outage_budget_s
    until = weakest.survives_until if weakest is not None else None
    if weakest is None or until is None:
        return OutageToleranceView(
            budget_s, plan_s, met=False, **pack(advice=suggest_settings(policy))
        )
    met = until - now >= budget_s
    advice: Wording = suggest_settings(policy)
    if not advice and timer_s and timer_plan_s < budget_s:
        advice = (
            f"a timer member that runs every "
            f"{duration.format_duration_floor(timer_s)} renews too late for "
            "the outage budget: choose a shorter --every on the hosts shown as timer"
        )
    if not advice and not met and ca_not_after is not None and ca_not_after < now + budget_s:
        advice = Sentence(
            t"the intermediate CA expires within the outage budget: {Command('certmesh ca renew')}"
        )
    elif not advice and not met:
        advice = _suggest_fix_for_first_expiring_member(policy, weakest, now)
    return OutageToleranceView(
        budget_s=budget_s,
        planned_s=plan_s,
        met=met,
        weakest=weakest.host,
        survives_until=until,
        short_members=0 if met else max(1, short_members),
        **pack(advice=Sentence(advice).cut(ADVICE_LENGTH_MAX)),
        ends_first=weakest.ends_first,
    )


def suggest_fix_for_service(policy: Policy, label: str, host: str, lifetime_s: int) -> Wording:
    """Say how a service that misses the outage budget can meet it. `lifetime_s` is 0 if unknown."""
    planned_s = _compute_outage_tolerance_s(lifetime_s, policy.renew_at)
    if not lifetime_s or planned_s >= policy.outage_budget_s:
        return Command(f"certmesh cert renew {shlex.quote(label)}", on=host, host_last=True)
    budget = duration.format_duration_floor(planned_s)
    return Sentence(
        t"its certificates last only {duration.format_duration_floor(lifetime_s)}; run "
        t"{Command(f'certmesh cert grant {shlex.quote(label)}@{host}')} with a longer --lifetime, "
        t"or run {Command(f'certmesh ca policy set outage_budget={budget}')}"
    )


def _suggest_fix_for_first_expiring_member(
    policy: Policy, member: MemberListEntry, now: UnixSeconds
) -> Wording:
    """Explain why the member that expires first misses the outage budget, and how to fix that."""
    host = member.host
    if member.ends_first in CRL_PARTS:
        return Sentence(
            t"{host} is not receiving new CRLs, and its services will reject all certificates "
            t"when its current CRL expires: {Command('certmesh doctor', on=host, host_last=True)}"
        )
    if member.delivery == "expired":
        return Sentence(
            t"the certificate of {host} has expired: "
            t"{_suggest_fix_for_expired_member(policy, member, now)}"
        )
    if member.delivery == "away":
        return Sentence(
            t"{host} is offline: start it so that it renews; or, if it is permanently offline, "
            t"run: {Command(f'certmesh host revoke {host}')}"
        )
    if member.delivery in {"stale", "failed"}:
        reason = f" ({member.served_detail[:REASON_LENGTH_MAX]})" if member.served_detail else ""
        return Sentence(
            t"{host} serves an old certificate{reason}: "
            t"{Command('certmesh hook log', on=host, host_last=True)}"
        )
    if member.last_error:
        reason = member.last_error[:REASON_LENGTH_MAX]
        return Sentence(
            t"renewal of {host} is failing ({reason}): "
            t"{Command('certmesh cert renew', on=host, host_last=True)}"
        )
    return Sentence(
        t"the certificate of {host} expires too soon: "
        t"{Command('certmesh cert renew', on=host, host_last=True)}"
    )


def _suggest_fix_for_expired_member(
    policy: Policy, member: MemberListEntry, now: UnixSeconds
) -> Wording:
    host = member.host
    until = member.survives_until
    if until is not None and expired_grace.covers(policy, now - until):
        return Sentence(
            t"start the host, which can still renew; or run: "
            t"{Command(f'certmesh host revoke {host}')}"
        )
    if until is not None and (command := expired_grace.suggest_command(policy, now - until)):
        return Sentence(
            t"{command}, then start the host; or run: {Command(f'certmesh host revoke {host}')}"
        )
    return Sentence(
        t"{Command(f'certmesh invite create {host} --rejoin')}; then "
        t"{Command('certmesh join', on='that host')}; or run: "
        t"{Command(f'certmesh host revoke {host}')}"
    )

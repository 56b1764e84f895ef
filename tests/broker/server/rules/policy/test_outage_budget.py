"""The outage budget (how long hosts must keep working without the CA) and related advice."""

import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from broker.common.display.policy_text import parse_policy_patch
from broker.common.duration import (
    Duration,
    format_duration_ceil,
    format_duration_floor,
    round_seconds_up_to_display_unit,
)
from broker.common.units import UnixSeconds
from broker.server.rules.policy import ca_outage_budget, renewal_schedule
from broker.server.rules.policy.ca_outage_budget import (
    assess_outage_tolerance,
    compute_survivable_ca_outage_s,
)
from broker.server.rules.policy.renewal_schedule import (
    PULL_DELAY_FRACTION,
    compute_renewal_due_time,
)
from broker.server.rules.policy.rules import apply_policy_patch
from broker.wire.authority.policy import Policy
from broker.wire.node import MemberListEntry, OutageToleranceView

DAY_S = 86_400
NOW = UnixSeconds(1_800_000_000)
POLICY = Policy(names=("*.internal",))
SHORT = replace(POLICY, leaf_lifetime_s=10 * DAY_S)


def make_member_expiring_in(left_s: int, **changed: Any) -> MemberListEntry:
    """Return member `pi` with a certificate that expires in `left_s` seconds."""
    until = UnixSeconds(NOW + left_s)
    fields: dict[str, Any] = {
        "host": "pi",
        "member_id": "ab",
        "role": "member",
        "state": "up",
        "serial": "02",
        "not_before": UnixSeconds(NOW - DAY_S),
        "not_after": until,
        "renew_at": UnixSeconds(until - 10 * DAY_S),
        "served": "served",
        "served_serial": "02",
        "last_seen_at": NOW,
        "address": "",
        "delivery": "served",
        "survives_until": until,
    }
    return MemberListEntry(**(fields | changed))


def assess_outage_now(
    weakest: MemberListEntry | None,
    *,
    policy: Policy = POLICY,
    short: int = 1,
    ca_not_after: int | None = None,
) -> OutageToleranceView:
    """Assess how long hosts could keep working if the CA went down at `NOW`.

    `weakest` is the member whose certificate expires first.
    """
    return assess_outage_tolerance(policy, weakest, short, now=NOW, ca_not_after=ca_not_after)


def extract_suggested_settings(advice: str) -> list[str]:
    """Return the `KEY=VALUE` settings suggested in the advice."""
    assert "certmesh ca policy set " in advice
    return re.findall(r"\b(?:leaf_lifetime|renew_at|outage_budget)=[^\s,)]+", advice)


def test_survivable_ca_outage_equals_lifetime_left_when_a_member_requests_renewal() -> None:
    lifetime_s = POLICY.leaf_lifetime_s
    end = UnixSeconds(NOW + lifetime_s)
    due = compute_renewal_due_time(NOW, end, fraction=POLICY.renew_at, jitter=0.0)
    assert (
        0
        <= end
        - renewal_schedule.compute_member_initiated_time(due, NOW, end)
        - compute_survivable_ca_outage_s(POLICY)
        <= 1
    )
    assert compute_survivable_ca_outage_s(replace(POLICY, renew_at=0.99)) == 0
    assert compute_survivable_ca_outage_s(replace(POLICY, renew_at=1 - PULL_DELAY_FRACTION)) == 0


def test_default_policy_meets_outage_budget() -> None:
    assert compute_survivable_ca_outage_s(POLICY) >= POLICY.outage_budget_s
    assert ca_outage_budget.suggest_settings(POLICY) == ""


def test_policy_below_outage_budget_gets_advice_with_exact_settings() -> None:
    assert str(ca_outage_budget.suggest_settings(SHORT)) == (
        "a host that renews on time keeps working for only 2d without a CA, but outage_budget "
        "is 7d: certmesh ca policy set leaf_lifetime=25d (or renew_at=0.25, or outage_budget=2d)"
    )


@given(st.integers(1, 366 * DAY_S), st.floats(0.001, 0.999), st.integers(0, 366 * DAY_S))
def test_every_advised_setting_is_valid_and_meets_outage_budget(
    lifetime_s: int, fraction: float, budget_s: int
) -> None:
    policy = replace(
        POLICY, leaf_lifetime_s=lifetime_s, renew_at=fraction, outage_budget_s=budget_s
    )
    advice = str(ca_outage_budget.suggest_settings(policy))
    assert (advice == "") is (compute_survivable_ca_outage_s(policy) >= budget_s)
    for word in extract_suggested_settings(advice) if advice else ():
        assert (
            ca_outage_budget.suggest_settings(
                apply_policy_patch(policy, parse_policy_patch([word]))
            )
            == ""
        ), word


@pytest.mark.parametrize(("left_s", "met"), [(7 * DAY_S, True), (7 * DAY_S - 1, False)])
def test_outage_budget_boundary_is_exact(left_s: int, *, met: bool) -> None:
    assessment = assess_outage_now(make_member_expiring_in(left_s), short=3)
    assert (assessment.met, assessment.weakest) == (met, "pi")
    assert assessment.survives_until == NOW + left_s
    assert assessment.short_members == (0 if met else 3)
    assert bool(assessment.advice) is not met


def test_policy_too_short_for_outage_budget_gets_advice_even_if_members_meet_it() -> None:
    assessment = assess_outage_now(make_member_expiring_in(9 * DAY_S), policy=SHORT)
    assert assessment.met
    assert assessment.advice == str(ca_outage_budget.suggest_settings(SHORT))


def test_outage_budget_is_not_met_without_certificates() -> None:
    assessment = assess_outage_now(None)
    assert (assessment.met, assessment.weakest, assessment.survives_until, assessment.advice) == (
        False,
        "",
        None,
        "",
    )


ADVICE_CASES: list[tuple[dict[str, Any], str]] = [
    ({"delivery": "away"}, "permanently offline, run: certmesh host revoke pi"),
    (
        {"delivery": "stale", "served_detail": "port 443 still serves 01"},
        "pi serves an old certificate (port 443 still serves 01): certmesh hook log, on pi",
    ),
    ({"delivery": "failed"}, "pi serves an old certificate: certmesh hook log, on pi"),
    ({"last_error": "no route"}, "renewal of pi is failing (no route): certmesh cert renew, on pi"),
    ({}, "pi expires too soon: certmesh cert renew, on pi"),
]


@pytest.mark.parametrize(("changed", "advice"), ADVICE_CASES)
def test_advice_names_member_that_expires_too_soon_and_the_fix(
    changed: dict[str, Any], advice: str
) -> None:
    assert advice in assess_outage_now(make_member_expiring_in(DAY_S, **changed)).advice


def test_advice_to_fix_the_policy_takes_precedence_over_advice_to_renew_a_member() -> None:
    assert assess_outage_now(
        make_member_expiring_in(DAY_S, delivery="failed"), policy=SHORT
    ).advice == str(ca_outage_budget.suggest_settings(SHORT))


def test_advice_for_expired_member_is_to_renew_in_the_grace_period_or_else_rejoin() -> None:
    graceful = replace(POLICY, expired_grace_s=DAY_S)
    over = make_member_expiring_in(-DAY_S, delivery="expired")
    assert "can still renew" in assess_outage_now(over, policy=graceful).advice
    late = make_member_expiring_in(-DAY_S - 1, delivery="expired")
    rejoins = "certmesh invite create pi --rejoin; then on that host: certmesh join"
    assert "expired_grace=365d" in assess_outage_now(late, policy=graceful).advice
    assert (
        rejoins
        in assess_outage_now(make_member_expiring_in(-367 * DAY_S, delivery="expired")).advice
    )


def test_grace_period_for_renewal_after_expiry_does_not_extend_ca_outage_tolerance() -> None:
    graceful = replace(POLICY, expired_grace_s=30 * DAY_S)
    assessment = assess_outage_now(make_member_expiring_in(DAY_S), policy=graceful)
    assert not assessment.met
    assert assessment.survives_until == NOW + DAY_S


def test_advice_to_renew_an_expiring_ca_takes_precedence_over_advice_about_a_member() -> None:
    assessment = assess_outage_now(make_member_expiring_in(DAY_S), ca_not_after=NOW + DAY_S)
    assert "certmesh ca renew" in assessment.advice
    assert (
        "rollover"
        not in assess_outage_now(
            make_member_expiring_in(DAY_S), ca_not_after=NOW + 8 * DAY_S
        ).advice
    )


def test_long_failure_detail_is_truncated_in_advice() -> None:
    assessment = assess_outage_now(
        make_member_expiring_in(DAY_S, delivery="stale", served_detail="x" * 1024)
    )
    assert len(assessment.advice) < 1024
    assert assessment.advice.endswith("certmesh hook log, on pi")


@given(st.integers(0, 400 * DAY_S))
def test_duration_formatting_rounds_down_or_up_and_stays_parsable(seconds: int) -> None:
    assert Duration.parse(format_duration_floor(seconds)).s <= seconds
    assert (
        Duration.parse(format_duration_ceil(seconds)).s
        == round_seconds_up_to_display_unit(seconds)
        >= seconds
    )

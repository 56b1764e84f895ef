"""The per-host rate limit and backoff for renewal attempts."""

import random
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from broker.common.units import BACKDATE_S, Millis, UnixSeconds
from broker.server.rules.policy import renewal_schedule
from broker.server.rules.policy.renewal_schedule import (
    SAVED_ATTEMPTS_MAX,
    TRACKED_HOSTS_MAX,
    Backoff,
    RenewalRateLimiter,
    compute_issuance_cooldown_left_ms,
)
from broker.wire.authority.policy import Policy

MINUTE_MS = 60_000


def test_attempt_interval_shrinks_for_short_certificate_lifetimes() -> None:
    assert renewal_schedule.compute_min_interval_ms(MINUTE_MS, 30 * 86_400) == MINUTE_MS
    assert renewal_schedule.compute_min_interval_ms(MINUTE_MS, 300) == MINUTE_MS
    assert renewal_schedule.compute_min_interval_ms(MINUTE_MS, 60) == 12_000
    assert renewal_schedule.compute_min_interval_ms(0, 300) == 0


def test_next_attempt_is_one_interval_after_previous() -> None:
    limiter = RenewalRateLimiter()
    assert limiter.get_next_allowed_attempt_ms("m1", MINUTE_MS) is None
    limiter.start_attempt("m1", Millis(1000), MINUTE_MS)
    assert limiter.get_next_allowed_attempt_ms("m1", MINUTE_MS) == 61_000
    assert limiter.get_next_allowed_attempt_ms("m2", MINUTE_MS) is None


def test_cancel_attempt_restores_previous_attempt() -> None:
    limiter = RenewalRateLimiter()
    limiter.start_attempt("m1", Millis(1000), MINUTE_MS)
    before = limiter.start_attempt("m1", Millis(50_000), MINUTE_MS)
    limiter.cancel_attempt("m1", before)
    assert limiter.get_next_allowed_attempt_ms("m1", MINUTE_MS) == 61_000
    limiter.cancel_attempt("m1", None)
    assert limiter.get_next_allowed_attempt_ms("m1", MINUTE_MS) is None


@pytest.mark.parametrize(
    ("gone_s", "wait_s"), [(0, 60), (1, 60), (30, 31), (60, 1), (61, 0), (600, 0), (-3600, 0)]
)
def test_cooldown_is_derived_from_certificate_issue_time(gone_s: int, wait_s: int) -> None:
    issued_at = 1_000_000
    not_before = UnixSeconds(issued_at - BACKDATE_S)
    waits = compute_issuance_cooldown_left_ms(
        not_before, UnixSeconds(issued_at + gone_s), MINUTE_MS
    )
    assert waits == wait_s * 1000
    assert compute_issuance_cooldown_left_ms(not_before, UnixSeconds(issued_at), 0) == 0


def test_attempt_reserved_for_a_member_initiated_renewal_lapses_after_one_interval() -> None:
    limiter = RenewalRateLimiter()
    limiter.start_attempt("m1", Millis(0), MINUTE_MS)
    limiter.reserve_attempt_for_pull_renewal("m1", 60_000, MINUTE_MS)
    assert limiter.get_reservation_end_ms("m1") == 120_000
    limiter.reserve_attempt_for_pull_renewal("m1", 110_000, MINUTE_MS)
    assert limiter.get_reservation_end_ms("m1") == 120_000
    limiter.start_attempt("m1", Millis(60_000), MINUTE_MS)
    assert limiter.get_reservation_end_ms("m1") == 0


def test_member_can_reserve_another_renewal_attempt_after_its_reservation_ends() -> None:
    limiter = RenewalRateLimiter()
    limiter.start_attempt("m1", Millis(0), MINUTE_MS)
    limiter.reserve_attempt_for_pull_renewal("m1", 60_000, MINUTE_MS)
    limiter.reserve_attempt_for_pull_renewal("m1", 500_000, MINUTE_MS)
    assert limiter.get_reservation_end_ms("m1") == 560_000


def test_failed_attempts_survive_restart() -> None:
    first, second = RenewalRateLimiter(), RenewalRateLimiter()
    first.start_attempt("failed", Millis(100_000), MINUTE_MS)
    first.start_attempt("issued", Millis(100_000), MINUTE_MS)
    first.record_success("issued", pulled=False)
    raw = first.serialize_state_if_changed(Millis(110_000), UnixSeconds(1000))
    assert first.serialize_state_if_changed(Millis(110_000), UnixSeconds(1000)) == b""
    second.restore(raw, Millis(5_000), UnixSeconds(1020))
    # Timestamps are whole seconds, so only 19 of the 20 s are certain to have passed.
    assert (
        second.get_next_allowed_attempt_ms("failed", MINUTE_MS) == 5_000 + 60_000 - 10_000 - 19_000
    )
    assert second.get_next_allowed_attempt_ms("issued", MINUTE_MS) is None


def test_clock_change_across_restart_delays_attempt_by_at_most_one_interval() -> None:
    first, back, ahead = RenewalRateLimiter(), RenewalRateLimiter(), RenewalRateLimiter()
    first.start_attempt("m1", Millis(100_000), MINUTE_MS)
    raw = first.serialize_state_if_changed(Millis(100_000), UnixSeconds(10_000))
    back.restore(raw, Millis(0), UnixSeconds(10_000 - 3600))
    assert back.get_next_allowed_attempt_ms("m1", MINUTE_MS) == 60_000
    ahead.restore(raw, Millis(0), UnixSeconds(10_000 + 3600))
    assert (ahead.get_next_allowed_attempt_ms("m1", MINUTE_MS) or 0) < 0


@pytest.mark.parametrize("raw", [b"", b"\xc1", b"\x93abc", b"\x81" * 5000])
def test_corrupt_saved_rate_limiter_state_is_ignored(raw: bytes) -> None:
    limiter = RenewalRateLimiter()
    limiter.restore(raw, Millis(0), UnixSeconds(0))
    assert len(limiter) == 0


def test_rate_limiter_memory_and_saved_state_are_bounded() -> None:
    limiter = RenewalRateLimiter()
    for number in range(10_000):
        limiter.start_attempt(f"m{number}", Millis(number * 10), MINUTE_MS)
    assert len(limiter) <= MINUTE_MS // 10 + 1
    for number in range(10_000):
        limiter.start_attempt(f"n{number}", Millis(200_000), MINUTE_MS)
    assert len(limiter) == 10_000
    assert TRACKED_HOSTS_MAX > 100_000
    raw = limiter.serialize_state_if_changed(Millis(200_000), UnixSeconds(0))
    assert len(raw) < SAVED_ATTEMPTS_MAX * 64


def test_random_attempts_always_respect_interval_across_restarts() -> None:
    rng, limiter, last = random.Random(5), RenewalRateLimiter(), dict[str, int]()
    now_ms = 0
    for _ in range(5_000):
        now_ms += rng.randrange(0, 4_000)
        host = f"m{rng.randrange(30)}"
        if rng.random() < 0.01:
            raw = limiter.serialize_state_if_changed(Millis(now_ms), UnixSeconds(now_ms // 1000))
            limiter, before = RenewalRateLimiter(), limiter
            limiter.restore(raw, Millis(now_ms), UnixSeconds(now_ms // 1000)) if raw else None
            limiter = limiter if raw else before
        next_ms = limiter.get_next_allowed_attempt_ms(host, MINUTE_MS)
        if next_ms is None or next_ms <= now_ms:
            assert now_ms - last.get(host, -MINUTE_MS) >= MINUTE_MS
            last[host] = now_ms
            limiter.start_attempt(host, Millis(now_ms), MINUTE_MS)


def test_backoff_shortens_to_allow_attempts_before_expiry() -> None:
    state, now_s, attempts = Backoff(), 0, 0
    while now_s < 1_000:
        attempts += 1
        state = state.compute_next_backoff_after_failure(
            Millis(now_s * 1000), min_ms=30_000, max_ms=3_600_000, left_s=1_200 - now_s
        )
        now_s = state.not_before_ms // 1000
    assert attempts >= 6
    assert now_s < 1_200


def test_backoff_is_not_shortened_after_expiry() -> None:
    state = Backoff().compute_next_backoff_after_failure(
        Millis(0), min_ms=30_000, max_ms=60_000, left_s=-5
    )
    assert state.not_before_ms == 30_000
    near = Backoff().compute_next_backoff_after_failure(
        Millis(0), min_ms=30_000, max_ms=60_000, left_s=1
    )
    assert near.not_before_ms == 1_000


def test_host_counts_as_self_renewing_until_a_ca_initiated_renewal_succeeds() -> None:
    limiter = RenewalRateLimiter()
    limiter.record_success("m1", pulled=True)
    assert limiter.is_renewal_host_initiated("m1")
    limiter.record_success("m1", pulled=False)
    assert not limiter.is_renewal_host_initiated("m1")


def test_advice_for_too_few_attempts_suggests_sufficient_settings() -> None:
    policy = Policy(leaf_lifetime_s=300, renew_at=0.667)
    assert renewal_schedule.count_attempts_before_expiry(policy, MINUTE_MS) == 2
    advice = str(renewal_schedule.suggest_fix_for_few_attempts(policy, MINUTE_MS))
    assert "only 2 attempts" in advice
    suggested = dict(re.findall(r"(renew_at|leaf_lifetime)=([\d.]+m?)", advice))
    fixed = replace(policy, renew_at=float(suggested["renew_at"]))
    assert renewal_schedule.suggest_fix_for_few_attempts(fixed, MINUTE_MS) == ""
    longer = replace(policy, leaf_lifetime_s=int(suggested["leaf_lifetime"].rstrip("m")) * 60)
    assert renewal_schedule.suggest_fix_for_few_attempts(longer, MINUTE_MS) == ""


def test_default_policy_gets_no_advice_about_too_few_renewal_attempts() -> None:
    assert renewal_schedule.suggest_fix_for_few_attempts(Policy(), MINUTE_MS) == ""
    assert (
        renewal_schedule.suggest_fix_for_few_attempts(
            Policy(leaf_lifetime_s=300, renew_at=0.667), 0
        )
        == ""
    )


@given(st.integers(1, 400 * 86_400), st.floats(0.01, 0.99), st.integers(0, 3_600_000))
def test_advice_about_renewal_attempts_is_empty_or_suggests_a_setting(
    lifetime_s: int, fraction: float, every_ms: int
) -> None:
    advice = renewal_schedule.suggest_fix_for_few_attempts(
        Policy(leaf_lifetime_s=lifetime_s, renew_at=fraction), every_ms
    )
    assert not advice or "=" in str(advice)

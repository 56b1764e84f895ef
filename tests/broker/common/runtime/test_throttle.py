"""Rate limiting with `PerKeyIntervalThrottle` (once per interval) and `TokenBuckets` (bursts)."""

import pytest

from broker.common.runtime.throttle import PerKeyIntervalThrottle, TokenBuckets


def test_throttle_allows_key_once_per_interval_and_bounds_keys() -> None:
    throttle = PerKeyIntervalThrottle(keys_max=2)
    assert throttle.allow("a", 0, 100)
    assert not throttle.allow("a", 99, 100)
    assert throttle.allow("a", 100, 100)
    assert throttle.allow("b", 100, 100)
    assert throttle.allow("c", 100, 100)
    assert len(throttle) == 2
    assert throttle.allow("a", 101, 100)  # evicted as the least recently allowed key
    throttle.reset("c")
    assert throttle.allow("c", 101, 100)


def test_allow_and_count_includes_suppressed_calls() -> None:
    throttle = PerKeyIntervalThrottle()
    assert throttle.count_occurrences_unless_throttled("a", 0, 100) == 1
    assert [throttle.count_occurrences_unless_throttled("a", ms, 100) for ms in range(1, 60)] == [
        0
    ] * 59
    assert throttle.count_occurrences_unless_throttled("a", 100, 100) == 60
    assert throttle.count_occurrences_unless_throttled("a", 200, 100) == 1


def test_prune_expired_removes_only_keys_whose_interval_has_passed() -> None:
    throttle = PerKeyIntervalThrottle()
    for key, ms in (("a", 0), ("b", 50), ("c", 90)):
        throttle.allow(key, ms, 100)
    throttle.prune_expired(149, 100)
    assert [key in throttle for key in "abc"] == [False, True, True]


def test_token_bucket_allows_burst_then_one_per_interval() -> None:
    buckets = TokenBuckets()
    assert [buckets.take_token_or_get_wait_ms("a", 5_000, 3, 1_000) for _ in range(5)] == [
        0,
        0,
        0,
        1_000,
        1_000,
    ]
    assert buckets.take_token_or_get_wait_ms("b", 5_000, 3, 1_000) == 0
    assert buckets.take_token_or_get_wait_ms("a", 5_999, 3, 1_000) == 1
    assert buckets.take_token_or_get_wait_ms("a", 6_000, 3, 1_000) == 0
    later = [
        buckets.take_token_or_get_wait_ms("a", ms, 3, 1_000) for ms in range(6_000, 106_000, 10)
    ]
    assert later.count(0) == 100 - 1
    assert [buckets.take_token_or_get_wait_ms("a", 900_000, 3, 1_000) for _ in range(4)] == [
        0,
        0,
        0,
        1_000,
    ]


def test_denied_requests_do_not_extend_wait() -> None:
    buckets = TokenBuckets()
    buckets.take_token_or_get_wait_ms("a", 0, 1, 1_000)
    assert {buckets.take_token_or_get_wait_ms("a", 500, 1, 1_000) for _ in range(50)} == {500}
    assert buckets.take_token_or_get_wait_ms("a", 1_000, 1, 1_000) == 0


def test_refund_returns_token() -> None:
    buckets = TokenBuckets()
    for _ in range(10):
        assert buckets.take_token_or_get_wait_ms("a", 0, 1, 1_000) == 0
        buckets.refund_token("a", 1_000)
    buckets.refund_token("nobody", 1_000)


def test_zero_interval_disables_limit() -> None:
    buckets = TokenBuckets()
    assert not any(buckets.take_token_or_get_wait_ms("a", 0, 1, 0) for _ in range(100))
    assert len(buckets) == 0


def test_token_buckets_bound_number_of_keys() -> None:
    """A single IPv6 host can use more addresses than fit in memory."""
    buckets = TokenBuckets(keys_max=64)
    for number in range(10_000):
        buckets.take_token_or_get_wait_ms(f"source {number}", 0, 1, 1_000)
    assert len(buckets) == 64


@pytest.mark.parametrize("retry_every", [1, 62])
def test_limited_key_that_keeps_retrying_is_not_evicted(retry_every: int) -> None:
    """Evicting a limited key would let a flood from other addresses refill its bucket."""
    buckets = TokenBuckets(keys_max=64)
    buckets.take_token_or_get_wait_ms("flooder", 0, 1, 1_000_000)
    for number in range(10_000):
        buckets.take_token_or_get_wait_ms(f"source {number}", number, 1, 1_000_000)
        if number % retry_every == 0:
            assert buckets.take_token_or_get_wait_ms("flooder", number, 1, 1_000_000) > 0

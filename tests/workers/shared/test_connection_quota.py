"""Tests for per-source connection quotas and for throttled logging of rejections."""

import math
import random
from dataclasses import dataclass

import pytest

from workers.shared.httpserver.limits import (
    LOG_INTERVAL_MS,
    OTHERS,
    SOURCES_MAX,
    ConnectionQuota,
    RejectionLogThrottle,
)


@dataclass(eq=False)
class FakeConnection:
    """A fake connection with the state that `ConnectionQuota` inspects."""

    is_handshaking: bool = False
    is_idle: bool = True
    due_ms: float = math.inf

    def is_overdue(self, now_ms: int) -> bool:
        """Return whether the deadline for the first request has passed."""
        return now_ms >= self.due_ms


def add_idle_connections(
    quota: ConnectionQuota[FakeConnection], group: str, count: int
) -> list[FakeConnection]:
    """Add `count` idle connections to a source group and return them."""
    connections = [FakeConnection() for _ in range(count)]
    for connection in connections:
        quota.add(group, connection)
    return connections


def test_full_quota_evicts_oldest_idle_connection_of_the_largest_group() -> None:
    """Many connections from one address cannot lock out another address."""
    quota: ConnectionQuota[FakeConnection] = ConnectionQuota(4, 5)
    add_idle_connections(quota, "one", 1)
    many = add_idle_connections(quota, "many", 4)
    assert quota.is_full
    assert quota.choose_connection_to_evict("new", 0) is many[0]


def test_handshaking_connection_is_evicted_before_established_ones() -> None:
    quota: ConnectionQuota[FakeConnection] = ConnectionQuota(4, 3)
    add_idle_connections(quota, "many", 2)
    waiting = FakeConnection(is_handshaking=True, is_idle=False)
    quota.add("many", waiting)
    assert quota.choose_connection_to_evict("new", 0) is waiting


def test_connection_with_request_in_progress_is_not_evicted() -> None:
    quota: ConnectionQuota[FakeConnection] = ConnectionQuota(4, 2)
    for _ in range(2):
        quota.add("many", FakeConnection(is_idle=False))
    assert quota.choose_connection_to_evict("new", 0) is None


def test_groups_of_equal_size_do_not_evict_each_other() -> None:
    """Otherwise two groups would evict each other forever and neither would be served."""
    quota: ConnectionQuota[FakeConnection] = ConnectionQuota(4, 4)
    add_idle_connections(quota, "left", 2)
    add_idle_connections(quota, "right", 2)
    assert quota.choose_connection_to_evict("left", 0) is None
    assert quota.choose_connection_to_evict("new", 0) is not None


def test_overdue_silent_connection_is_evicted_even_from_a_small_group() -> None:
    """An attacker with more addresses than there are slots cannot lock others out."""
    quota: ConnectionQuota[FakeConnection] = ConnectionQuota(4, 3)
    add_idle_connections(quota, "member", 1)
    silent = FakeConnection(due_ms=1_000)
    quota.add("one of many", silent)
    add_idle_connections(quota, "another", 1)
    assert quota.choose_connection_to_evict("new", 999) is None
    assert quota.choose_connection_to_evict("new", 1_000) is silent


def test_removing_a_connection_twice_decrements_the_count_once() -> None:
    quota: ConnectionQuota[FakeConnection] = ConnectionQuota(4, 4)
    connection, other = add_idle_connections(quota, "one", 2)
    quota.remove("one", connection)
    quota.remove("one", connection)
    assert (quota.count, quota.count_connections_in_group("one")) == (1, 1)
    quota.remove("one", other)
    quota.remove("gone", other)
    assert (quota.count, quota.count_connections_in_group("one")) == (0, 0)


@pytest.mark.parametrize("seed", range(20))
def test_quota_limits_and_counts_hold_under_random_connections(seed: int) -> None:
    rng = random.Random(seed)
    quota: ConnectionQuota[FakeConnection] = ConnectionQuota(6, 16)
    inside: list[tuple[str, FakeConnection]] = []
    for step in range(400):
        group = f"c{rng.randrange(5)}" if step % 7 else f"lone{step % 3}"
        if quota.is_full:
            evicted = quota.choose_connection_to_evict(group, 0)
            most = max(quota.count_connections_in_group(name) for name, _ in inside)
            assert (evicted is not None) == (most >= quota.count_connections_in_group(group) + 2), (
                f"{seed=} {step=}"
            )
            gone = [pair for pair in inside if pair[1] is evicted]
            for pair in gone:
                quota.remove(*pair)
                inside.remove(pair)
        if quota.is_below_quota(group) and not quota.is_full:
            connection = FakeConnection()
            quota.add(group, connection)
            inside.append((group, connection))
        if inside and rng.random() < 0.3:
            quota.remove(*inside.pop(rng.randrange(len(inside))))
        assert quota.count == len(inside) <= 16
        assert (
            max(quota.count_connections_in_group(name) for name, _ in inside) <= 6
            if inside
            else True
        )


def test_rejections_from_one_source_are_logged_once_a_minute_with_a_count() -> None:
    """Rejected connections cannot fill the disk with log lines."""
    throttle = RejectionLogThrottle()
    first = throttle.count_rejection_and_get_log_entry("a", 0)
    assert first is not None
    assert first.times == 1
    assert [
        throttle.count_rejection_and_get_log_entry("a", 1_000 * second) for second in range(1, 60)
    ] == [None] * 59
    later = throttle.count_rejection_and_get_log_entry("a", LOG_INTERVAL_MS)
    assert later == ("a", 60)


def test_rejections_from_addresses_beyond_the_tracking_limit_share_one_log_line() -> None:
    throttle = RejectionLogThrottle()
    records = [
        throttle.count_rejection_and_get_log_entry(f"s{number}", 0) for number in range(1000)
    ]
    lines = [line for line in records if line is not None]
    assert len(lines) == SOURCES_MAX + 1
    assert lines[-1].source == OTHERS
    again = throttle.count_rejection_and_get_log_entry("fresh", 2 * LOG_INTERVAL_MS)
    assert again is not None
    assert again.source == "fresh"

"""The approval queue: per-source quotas, reserved slots and fair ordering."""

import pytest

from broker.common.errors import BusyError, ThrottledError
from broker.server.holders.enrollment.approval_limits import (
    PENDING_MAX,
    PENDING_PER_SOURCE_MAX,
    RESERVED_SLOTS,
    check_approval_queue_has_room,
    order_round_robin_by_source_address,
)


def make_pending_source_host_pairs(count: int, sources: int) -> list[tuple[str, str]]:
    """Return `count` pending (source, host) pairs, spread evenly over `sources` addresses."""
    return [(f"10.0.{n % sources}.1", f"host{n}") for n in range(count)]


def test_pending_requests_are_limited_per_source() -> None:
    own = make_pending_source_host_pairs(PENDING_PER_SOURCE_MAX, 1)
    with pytest.raises(ThrottledError, match=r"8 requests from 10\.0\.0\.1"):
        check_approval_queue_has_room(own, "10.0.0.1", "nas")
    check_approval_queue_has_room(own, "10.0.0.2", "nas")


def test_queue_quota_treats_an_ipv6_slash_64_network_as_one_source() -> None:
    own = [(f"fd00::{n:x}", f"host{n}") for n in range(PENDING_PER_SOURCE_MAX)]
    with pytest.raises(ThrottledError):
        check_approval_queue_has_room(own, "fd00::ffff", "nas")


def test_duplicate_request_for_same_host_and_source_is_rejected() -> None:
    with pytest.raises(ThrottledError, match="already pending"):
        check_approval_queue_has_room([("10.0.0.1", "nas")], "10.0.0.1", "nas")
    check_approval_queue_has_room([("10.0.0.1", "nas")], "10.0.0.2", "nas")


def test_last_queue_slots_are_reserved_for_new_sources() -> None:
    full = make_pending_source_host_pairs(PENDING_MAX - RESERVED_SLOTS, 64)
    with pytest.raises(BusyError):
        check_approval_queue_has_room(full, "10.0.3.1", "nas")
    check_approval_queue_has_room(full, "192.168.1.1", "nas")
    with pytest.raises(BusyError):
        check_approval_queue_has_room(
            make_pending_source_host_pairs(PENDING_MAX, 256), "192.168.1.1", "nas"
        )


def test_interleave_by_source_puts_oldest_request_of_each_source_first() -> None:
    flood = [("10.0.0.66", n) for n in range(8)]
    rows = [*flood, ("10.0.0.7", 100), ("10.0.0.8", 101), ("10.0.0.7", 102)]
    found = order_round_robin_by_source_address(rows, lambda row: row[0])
    assert found[:5] == [
        ("10.0.0.66", 0),
        ("10.0.0.7", 100),
        ("10.0.0.8", 101),
        ("10.0.0.66", 1),
        ("10.0.0.7", 102),
    ]
    assert sorted(found) == sorted(rows)

"""`FailedAttemptLimiter`: locks out only the source of failed attempts, and survives restarts."""

import msgspec
import pytest

from broker.common.errors import ThrottledError
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.logic.lockout import (
    KEYS_MAX,
    SUBNET_ATTEMPTS_FACTOR,
    SUBNETS_MAX,
    FailedAttemptLimiter,
    get_source_lockout_key,
    get_subnet_lockout_key,
)

WINDOW_MS = 300_000
ATTEMPTS = 5
T0 = UnixSeconds(1_900_000_000)
TABLE_CAPACITY = 2 * KEYS_MAX
MALLORY = "10.0.0.66"


def make_attempt_limiter() -> FailedAttemptLimiter:
    """Return a limiter that allows five attempts in five minutes."""
    return FailedAttemptLimiter(ATTEMPTS, WINDOW_MS)


def record_wrong_codes(
    attempts: FailedAttemptLimiter, source: str, times: int = ATTEMPTS, ms: int = 0
) -> None:
    """Record `times` failed joins with a wrong code from `source`."""
    for _ in range(times):
        attempts.record_join_failure(source, Millis(ms), invited=False)


def is_join_attempt_allowed(attempts: FailedAttemptLimiter, source: str, ms: int = 0) -> bool:
    """Return whether the limiter lets `source` attempt a join with a code."""
    try:
        attempts.raise_if_locked_out_from_joining(source, Millis(ms), invited=False)
    except ThrottledError:
        return False
    return True


def save_and_restore_limiter(
    attempts: FailedAttemptLimiter, ms: int, saved: UnixSeconds, now: UnixSeconds
) -> FailedAttemptLimiter:
    """Save the limiter at wall time `saved` and restore it at `now`, with a reset boot clock."""
    raw = attempts.serialize_if_dirty_and_mark_clean(Millis(ms), saved)
    assert raw
    restored = make_attempt_limiter()
    assert restored.restore(raw, Millis(0), now)
    return restored


def test_lockout_applies_only_to_source_of_failed_attempts() -> None:
    """One client's wrong codes must not lock out the others."""
    attempts = make_attempt_limiter()
    record_wrong_codes(attempts, MALLORY, ATTEMPTS - 1)
    assert is_join_attempt_allowed(attempts, MALLORY)
    record_wrong_codes(attempts, MALLORY, 1, ms=1000)
    with pytest.raises(ThrottledError) as raised:
        attempts.raise_if_locked_out_from_joining(MALLORY, Millis(2000), invited=False)
    assert raised.value.retry_after_ms == WINDOW_MS - 1000
    assert is_join_attempt_allowed(attempts, "10.0.0.7")
    assert not is_join_attempt_allowed(attempts, MALLORY, ms=WINDOW_MS)
    assert is_join_attempt_allowed(attempts, MALLORY, ms=WINDOW_MS + 1000)


def test_failures_expire_after_window() -> None:
    attempts = make_attempt_limiter()
    for day in range(20):
        record_wrong_codes(attempts, "10.0.0.7", 1, ms=day * 86_400_000)
    assert is_join_attempt_allowed(attempts, "10.0.0.7", ms=20 * 86_400_000)


def test_wrong_codes_do_not_lock_out_joins_with_invite() -> None:
    """An attacker and an invited host may share one address."""
    attempts = make_attempt_limiter()
    record_wrong_codes(attempts, MALLORY, 100)
    attempts.raise_if_locked_out_from_joining(MALLORY, Millis(0), invited=True)
    for _ in range(ATTEMPTS):
        attempts.record_join_failure(MALLORY, Millis(0), invited=True)
    with pytest.raises(ThrottledError):
        attempts.raise_if_locked_out_from_joining(MALLORY, Millis(0), invited=True)
    attempts.raise_if_locked_out_from_joining("10.0.0.7", Millis(0), invited=True)


def test_state_saved_by_an_older_version_restores_only_per_address_lockouts() -> None:
    tables = {"code": {MALLORY: (ATTEMPTS, 90_000)}, "host": {"printer": (20, 299_000)}}
    attempts = make_attempt_limiter()
    assert attempts.restore(msgspec.msgpack.encode({"at": T0, "tables": tables}), Millis(0), T0)
    assert not is_join_attempt_allowed(attempts, MALLORY, ms=89_999)
    assert is_join_attempt_allowed(attempts, "10.0.0.7")


def test_lockout_after_wrong_totp_codes_suggests_using_an_invite() -> None:
    attempts = make_attempt_limiter()
    record_wrong_codes(attempts, MALLORY)
    with pytest.raises(ThrottledError) as raised:
        attempts.raise_if_locked_out_from_joining(MALLORY, Millis(1000), invited=False)
    assert raised.value.hint.startswith("wait 299 s, or use an invite")
    attempts.raise_if_locked_out_from_joining(MALLORY, Millis(1000), invited=True)


def test_flood_of_source_addresses_does_not_evict_existing_lockout() -> None:
    attempts = make_attempt_limiter()
    record_wrong_codes(attempts, MALLORY)
    for number in range(3 * KEYS_MAX):
        record_wrong_codes(attempts, f"10.9.{number >> 8}.{number & 255}", 1)
    assert not is_join_attempt_allowed(attempts, MALLORY)
    assert len(attempts) <= 5 * TABLE_CAPACITY


def test_full_lockout_table_falls_back_to_per_subnet_limit() -> None:
    attempts = make_attempt_limiter()
    for number in range(KEYS_MAX):
        record_wrong_codes(attempts, f"10.9.{number >> 8}.{number & 255}")
    for _ in range(ATTEMPTS * (SUBNET_ATTEMPTS_FACTOR + 1)):
        record_wrong_codes(attempts, "10.9.7.1", 1)
    assert not is_join_attempt_allowed(attempts, "10.9.7.2")
    assert is_join_attempt_allowed(attempts, "192.168.1.5")
    assert not is_join_attempt_allowed(attempts, "10.9.0.1")


@pytest.mark.long
def test_limiter_memory_is_bounded_after_100000_failures() -> None:
    attempts = make_attempt_limiter()
    for number in range(100_000):
        source = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
        attempts.record_join_failure(source, Millis(0), invited=number % 2 == 0)
        attempts.record_local_auth_failure(f"name {number}", Millis(0))
    assert len(attempts) <= 4 * TABLE_CAPACITY + SUBNETS_MAX
    assert len(attempts.serialize_if_dirty_and_mark_clean(Millis(0), T0)) < 400_000


def test_lockout_continues_after_restart() -> None:
    attempts = make_attempt_limiter()
    record_wrong_codes(attempts, MALLORY)
    record_wrong_codes(attempts, "10.0.0.7", ATTEMPTS - 1)
    restored = save_and_restore_limiter(attempts, 10_000, T0, UnixSeconds(T0 + 20))
    assert not is_join_attempt_allowed(restored, MALLORY, ms=WINDOW_MS - 31_000)
    assert is_join_attempt_allowed(restored, MALLORY, ms=WINDOW_MS - 30_000)
    record_wrong_codes(restored, "10.0.0.7", 1)
    assert not is_join_attempt_allowed(restored, "10.0.0.7")


def test_failed_unlock_attempts_persist_across_restart() -> None:
    """Restarting the broker must not grant five more passphrase guesses."""
    attempts = make_attempt_limiter()
    for _ in range(ATTEMPTS):
        attempts.record_local_auth_failure("unlock", Millis(0))
    restored = save_and_restore_limiter(attempts, 0, T0, T0)
    with pytest.raises(ThrottledError):
        restored.raise_if_local_auth_locked_out("unlock", Millis(0))


@pytest.mark.parametrize("back_s", [60, 86_400, 10**9])
def test_setting_the_clock_back_keeps_the_lockout_for_at_most_one_window(back_s: int) -> None:
    """Setting the clock back restarts the lockout period but does not lengthen it.

    It lasts at most one rate-limit window.
    """
    attempts = make_attempt_limiter()
    record_wrong_codes(attempts, MALLORY)
    restored = save_and_restore_limiter(attempts, 100_000, T0, UnixSeconds(T0 - back_s))
    assert not is_join_attempt_allowed(restored, MALLORY, ms=WINDOW_MS - 100_001)
    assert is_join_attempt_allowed(restored, MALLORY, ms=WINDOW_MS)


@pytest.mark.parametrize(
    "raw",
    [b"", b"garbage", b"\xc1", msgspec.msgpack.encode({"at": 1, "tables": {"code": {"a": "b"}}})],
)
def test_corrupt_saved_state_blocks_codes_and_unlock_for_one_window(raw: bytes) -> None:
    """Corruption must not grant more guesses. Invites cannot be guessed and stay usable."""
    attempts = make_attempt_limiter()
    assert not attempts.restore(raw, Millis(0), T0)
    assert not is_join_attempt_allowed(attempts, "10.0.0.7")
    with pytest.raises(ThrottledError):
        attempts.raise_if_local_auth_locked_out("unlock", Millis(WINDOW_MS - 1))
    attempts.raise_if_locked_out_from_joining("10.0.0.7", Millis(0), invited=True)
    assert is_join_attempt_allowed(attempts, "10.0.0.7", ms=WINDOW_MS)


def test_lockout_caused_by_corrupt_state_survives_restart() -> None:
    attempts = make_attempt_limiter()
    attempts.restore(b"garbage", Millis(0), T0)
    restored = save_and_restore_limiter(attempts, 1000, T0, T0)
    assert not is_join_attempt_allowed(restored, "10.0.0.7", ms=WINDOW_MS - 1001)
    assert is_join_attempt_allowed(restored, "10.0.0.7", ms=WINDOW_MS)


def test_take_unsaved_state_returns_nothing_when_the_limiter_is_unchanged() -> None:
    attempts = make_attempt_limiter()
    assert attempts.serialize_if_dirty_and_mark_clean(Millis(0), T0) == b""
    record_wrong_codes(attempts, MALLORY, 1)
    assert attempts.serialize_if_dirty_and_mark_clean(Millis(0), T0)
    assert attempts.serialize_if_dirty_and_mark_clean(Millis(0), T0) == b""
    attempts.mark_dirty()
    assert attempts.serialize_if_dirty_and_mark_clean(Millis(0), T0)


def test_ipv6_addresses_in_the_same_slash_64_network_count_as_one_source() -> None:
    attempts = make_attempt_limiter()
    for number in range(ATTEMPTS):
        record_wrong_codes(attempts, f"fd00::{number:x}", 1)
    assert not is_join_attempt_allowed(attempts, "fd00::ffff")
    assert is_join_attempt_allowed(attempts, "fd00:0:0:1::1")
    assert get_source_lockout_key("::ffff:10.0.0.7") == "10.0.0.7"


@pytest.mark.parametrize(
    ("source", "subnet"),
    [("10.0.0.7", "10.0.0.0/24"), ("fd00:0:0:7::1", "fd00::/48"), ("not an address", "")],
)
def test_subnet_key_groups_ipv4_by_slash_24_and_ipv6_by_slash_48(source: str, subnet: str) -> None:
    assert get_subnet_lockout_key(get_source_lockout_key(source)) == subnet

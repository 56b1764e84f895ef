"""Renewal scheduling: due dates, retry backoff and the per-host rate limit.

An attempt starts when a worker is assigned the host (push) or when the host requests a renewal
(pull). Both share one rate limit, and neither may starve the other: a host that pulls too early
reserves the next attempt, and push renewal skips it. Otherwise, pushes that cannot reach the host
would use up every attempt until the certificate expired.

A retry of the same request, or work that is handed off gracefully, is not a new attempt. Successful
attempts are also in the ledger: the newest certificate's issue time survives a restart.
"""

from collections import OrderedDict

import msgspec
from msgspec.structs import replace

from broker.common import duration
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import (
    BACKDATE_S,
    Millis,
    UnixSeconds,
    compute_backoff_ms,
    compute_overdue_notice_s,
)
from broker.wire.authority.policy import Policy

GUEST_LIFETIME_S = 365 * 86_400
"""Default lifetime of a guest certificate that is installed manually."""
GUEST_ACME_LIFETIME_S = 90 * 86_400
"""Default lifetime of a guest certificate from ACME; some clients renew only every 60 days."""
GUEST_MANUAL_NOTICE_S = 30 * 86_400
"""How long before expiry a manually installed guest certificate is reported as overdue."""
GUEST_LIFETIME_S_MAX = 825 * 86_400
"""Apple devices reject server certificates with a longer lifetime."""

PULL_DELAY_FRACTION = 0.05
"""Fraction of the lifetime that a member waits for a push renewal before it pulls."""

REMAINING_VALIDITY_DIVISOR = 3
"""A retry delay is at most the certificate's remaining validity divided by this."""
RETRY_DELAY_MIN_MS = 1_000
"""The remaining validity never shortens a retry delay to less than this."""


def compute_renewal_due_time(
    issued_at: UnixSeconds, not_after: UnixSeconds, *, fraction: float, jitter: float
) -> UnixSeconds:
    """Return the time at which a certificate becomes due for renewal.

    Args:
        issued_at: The issue time (notBefore without the backdating).
        not_after: The last second of validity (RFC 5280 4.1.2.5).
        fraction: The fraction of the lifetime after which to renew, 0 < fraction < 1.
        jitter: A random value, 0 <= jitter < 1. Renewal moves earlier by that fraction of the
            remaining lifetime, so that hosts enrolled together do not renew together.

    Raises:
        ValueError: The lifetime is not positive, or an argument is out of range.
    """
    lifetime_s = not_after - issued_at
    if lifetime_s <= 0 or not 0.0 < fraction < 1.0 or not 0.0 <= jitter < 1.0:
        raise ValueError(f"lifetime_s={lifetime_s} fraction={fraction} jitter={jitter}")
    used_s = lifetime_s * fraction
    return UnixSeconds(int(issued_at + used_s - (lifetime_s - used_s) * jitter))


def compute_guest_overdue_time(not_before: int, not_after: int, *, by_hand: bool) -> UnixSeconds:
    """Return the time at which a guest's certificate becomes overdue for replacement.

    Manual replacement needs more notice than an ACME client.
    """
    lifetime_s = not_after - not_before
    notice_s = (
        min(GUEST_MANUAL_NOTICE_S, lifetime_s // 3)
        if by_hand
        else compute_overdue_notice_s(lifetime_s)
    )
    return UnixSeconds(not_after - notice_s)


def compute_member_initiated_time(
    due_at: UnixSeconds, not_before: UnixSeconds, not_after: UnixSeconds
) -> UnixSeconds:
    """Return when a member stops waiting for a CA-initiated renewal and requests one."""
    return UnixSeconds(int(due_at + (not_after - not_before) * PULL_DELAY_FRACTION))


class Backoff(msgspec.Struct, frozen=True):
    """Exponential backoff state: the failure count and the earliest retry time."""

    failures: int = 0
    not_before_ms: int = 0

    def compute_next_backoff_after_failure(
        self, now_ms: Millis, *, min_ms: int, max_ms: int, left_s: int = 0
    ) -> Backoff:
        """Return the state after another failure, doubling the delay from `min_ms` to `max_ms`.

        If `left_s`, the certificate's remaining validity, is positive, the delay is capped at a
        third of it, so that retries become more frequent near expiry. `now_ms` is boot-clock time.
        """
        wait_ms = compute_backoff_ms(self.failures, min_ms, max_ms)
        if left_s > 0:
            wait_ms = min(
                wait_ms, max(left_s * 1000 // REMAINING_VALIDITY_DIVISOR, RETRY_DELAY_MIN_MS)
            )
        return Backoff(self.failures + 1, now_ms + wait_ms)

    def has_elapsed(self, now_ms: Millis) -> bool:
        return now_ms >= self.not_before_ms


LIFETIME_DIVISOR = 5
"""The attempt interval is at most the lifetime divided by this, to leave time for retries."""


TRACKED_HOSTS_MAX = 262_144
"""Maximum number of hosts tracked, more than a primary can start renewing in a minute."""


SAVED_ATTEMPTS_MAX = 4_096
"""Maximum number of unfinished attempts that are saved across restarts; the newest are kept."""


ATTEMPTS_MIN = 3
"""Attempts that should fit before expiry: one may hit a restart and one a network outage."""


LIFETIME_S_MAX = 366 * 86_400


def compute_min_interval_ms(attempt_every_ms: int, lifetime_s: int) -> int:
    """Return the minimum time between two renewal attempts for a host."""
    return min(attempt_every_ms, lifetime_s * 1000 // LIFETIME_DIVISOR)


def compute_issuance_cooldown_left_ms(
    not_before: UnixSeconds | int, now: UnixSeconds, every_ms: int
) -> int:
    """Return the milliseconds left of the `every_ms` cooldown that follows an issuance.

    `not_before` is the newest certificate's backdated start. If it was issued in the future, the
    clock was set back and the result is 0.
    """
    elapsed_s = now - (not_before + BACKDATE_S)
    if elapsed_s < 0 or not every_ms:
        return 0
    return max(0, every_ms - max(0, elapsed_s - 1) * 1000)  # allow for truncated seconds


def count_attempts_before_expiry(policy: Policy, attempt_every_ms: int) -> int:
    """Return how many renewal attempts fit between a certificate's due date and expiry."""
    every_ms = compute_min_interval_ms(attempt_every_ms, policy.leaf_lifetime_s)
    reserve_ms = int(policy.leaf_lifetime_s * 1000 * (1 - policy.renew_at))
    return 1 + max(0, reserve_ms - 1) // max(1, every_ms)


def suggest_fix_for_few_attempts(policy: Policy, attempt_every_ms: int) -> Wording:
    """Suggest settings if the policy leaves too few renewal attempts; otherwise return "".

    Each suggested value is sufficient on its own.
    """
    attempts = count_attempts_before_expiry(policy, attempt_every_ms)
    if attempts >= ATTEMPTS_MIN:
        return ""
    count_text = f"{attempts} attempts" if attempts > 1 else "one attempt"
    suggestions = _suggest_settings_for_more_retries(policy, attempt_every_ms)
    settings = " (or ".join(suggestions) + ")" * (len(suggestions) - 1)
    return Sentence(
        t"leaf_lifetime {duration.format_duration_floor(policy.leaf_lifetime_s)} with renew_at "
        t"{policy.renew_at:g} leaves time for only {count_text} to renew, but at least "
        t"{ATTEMPTS_MIN} are recommended: {Command(f'certmesh ca policy set {settings}')}"
    )


def _suggest_settings_for_more_retries(policy: Policy, attempt_every_ms: int) -> list[str]:
    """Return settings, rounded conservatively, that would each leave enough attempts."""
    suggestions = []
    every_ms = compute_min_interval_ms(attempt_every_ms, policy.leaf_lifetime_s)
    needed = (ATTEMPTS_MIN - 1) * every_ms / (policy.leaf_lifetime_s * 1000)
    fraction = (int((1 - needed) * 100) - 1) / 100
    if fraction > 0 and _allows_enough_attempts(policy, attempt_every_ms, renew_at=fraction):
        suggestions.append(f"renew_at={fraction:g}")
    needed_s = int((ATTEMPTS_MIN - 1) * attempt_every_ms / 1000 / (1 - policy.renew_at)) + 2
    lifetime_s = duration.round_seconds_up_to_display_unit(needed_s)
    if lifetime_s <= LIFETIME_S_MAX and _allows_enough_attempts(
        policy, attempt_every_ms, leaf_lifetime_s=lifetime_s
    ):
        suggestions.append(f"leaf_lifetime={duration.format_duration_ceil(needed_s)}")
    return suggestions


def _allows_enough_attempts(policy: Policy, attempt_every_ms: int, **changed: float) -> bool:
    changed_policy: Policy = replace(policy, **changed)
    return count_attempts_before_expiry(changed_policy, attempt_every_ms) >= ATTEMPTS_MIN


class SavedRateLimits(msgspec.Struct, frozen=True):
    """The rate limiter's saved state: each unfinished attempt's age in ms at time `at`."""

    at: UnixSeconds
    gone_ms: dict[str, int]


class RenewalRateLimiter:
    """Tracks each host's last renewal attempt and which hosts have reserved the next one."""

    def __init__(self) -> None:
        self._started: OrderedDict[str, Millis] = OrderedDict()
        self._unfinished: OrderedDict[str, Millis] = OrderedDict()
        self._reserved: OrderedDict[str, int] = OrderedDict()
        self._pullers: OrderedDict[str, None] = OrderedDict()
        self._dirty = False

    def __len__(self) -> int:
        return len(self._started)

    def start_attempt(self, key: str, now_ms: Millis, every_ms: int) -> Millis | None:
        """Record the start of an attempt; return the previous start time for `cancel_attempt`."""
        self._drop_expired(now_ms, every_ms)
        previous_ms = self._started.pop(key, None)
        self._reserved.pop(key, None)
        self._started[key] = self._unfinished[key] = now_ms
        self._unfinished.move_to_end(key)
        if len(self._started) > TRACKED_HOSTS_MAX:
            self._started.popitem(last=False)
        if len(self._unfinished) > SAVED_ATTEMPTS_MAX:
            self._unfinished.popitem(last=False)
        self._dirty = True
        return previous_ms

    def cancel_attempt(self, key: str, previous_ms: Millis | None) -> None:
        """Undo a recorded renewal attempt that was rolled back or handed to another worker."""
        self._started.pop(key, None)
        self._unfinished.pop(key, None)
        if previous_ms is not None:
            self._started[key] = previous_ms
            self._started.move_to_end(key, last=False)
        self._dirty = True

    def record_success(self, key: str, *, pulled: bool) -> None:
        """Record that a host's renewal succeeded, and whether the host requested it (pull)."""
        if self._unfinished.pop(key, None) is not None:
            self._dirty = True
        self._pullers.pop(key, None)
        if pulled:
            self._pullers[key] = None
            if len(self._pullers) > TRACKED_HOSTS_MAX:
                self._pullers.popitem(last=False)

    def is_renewal_host_initiated(self, key: str) -> bool:
        """Return whether the host, rather than the CA, initiated the host's last renewal.

        If so, its next renewal is also left to the host.
        """
        return key in self._pullers

    def make_next_renewal_ca_initiated(self, key: str) -> None:
        """Have the CA initiate the host's next renewal, since the host cannot know it is due."""
        self._pullers.pop(key, None)

    def get_last_attempt_start_ms(self, key: str) -> Millis | None:
        """Return when the last attempt started, or None if there is no recent one."""
        return self._started.get(key)

    def get_next_allowed_attempt_ms(self, key: str, every_ms: int) -> int | None:
        """Return the earliest time of the next attempt, or None if there is no recent one."""
        began_ms = self._started.get(key)
        return None if began_ms is None else began_ms + every_ms

    def reserve_attempt_for_pull_renewal(self, key: str, turn_ms: int, every_ms: int) -> None:
        """Reserve the renewal attempt at `turn_ms` for the host's own request.

        The reservation lasts one interval and keeps the CA from initiating a renewal. It is never
        extended, so a host that keeps reserving but never renews blocks the CA only once.
        """
        if self._reserved.get(key, 0) <= turn_ms:
            self._reserved.pop(key, None)
            self._reserved[key] = turn_ms + every_ms
        if len(self._reserved) > SAVED_ATTEMPTS_MAX:
            self._reserved.popitem(last=False)

    def get_reservation_end_ms(self, key: str) -> int:
        """Return when the host's reservation of the next attempt ends; 0 if it has none."""
        return self._reserved.get(key, 0)

    def serialize_state_if_changed(self, now_ms: Millis, now: UnixSeconds) -> bytes:
        """Return the encoded state to save, or b"" if it has not changed since the last call."""
        if not self._dirty:
            return b""
        self._dirty = False
        ages_ms = {key: now_ms - began_ms for key, began_ms in self._unfinished.items()}
        return msgspec.msgpack.encode(SavedRateLimits(now, ages_ms))

    def mark_dirty(self) -> None:
        """Mark the state as unsaved after a failed save."""
        self._dirty = True

    def restore(self, raw: bytes, now_ms: Millis, now: UnixSeconds) -> None:
        """Load the state saved by a previous process; ignore it if it cannot be decoded.

        If the wall clock was set back, no time is assumed to have passed, so a host waits for at
        most one full interval.
        """
        try:
            saved = msgspec.msgpack.decode(raw, type=SavedRateLimits)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            return
        # Both times are truncated to seconds, so the real interval may be one second shorter.
        downtime_ms = max(0, now - saved.at - 1) * 1000
        by_age = sorted(saved.gone_ms.items(), key=lambda item: -item[1])
        for key, age_ms in by_age[-SAVED_ATTEMPTS_MAX:]:
            began_ms = Millis(now_ms - max(0, age_ms) - downtime_ms)
            self._started[key] = self._unfinished[key] = began_ms

    def _drop_expired(self, now_ms: Millis, every_ms: int) -> None:
        """Drop expired attempts and reservations. The tables are ordered oldest first."""
        for table in (self._started, self._unfinished):
            while table and next(iter(table.values())) + every_ms <= now_ms:
                table.popitem(last=False)
        while self._reserved and next(iter(self._reserved.values())) <= now_ms:
            self._reserved.popitem(last=False)

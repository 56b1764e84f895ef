"""Per-key rate limiters: a minimum interval (`PerKeyIntervalThrottle`) and token buckets. Sans-IO.

Memory is bounded even if an attacker chooses the keys. An evicted key is allowed immediately, so
eviction never denies a request. `now_ms` must come from a monotonic clock.
"""

from collections import OrderedDict
from collections.abc import Hashable

KEYS_MAX = 4_096


class PerKeyIntervalThrottle:
    """Allows each key once per interval, and counts the occurrences that it suppressed.

    At most `keys_max` keys are tracked. The key that was allowed longest ago is evicted first.
    """

    def __init__(self, keys_max: int = KEYS_MAX) -> None:
        self._keys_max = keys_max
        self._allowed: OrderedDict[Hashable, tuple[int, int]] = OrderedDict()

    def __contains__(self, key: Hashable) -> bool:
        return key in self._allowed

    def __len__(self) -> int:
        return len(self._allowed)

    def allow(self, key: Hashable, now_ms: int, every_ms: int) -> bool:
        """Return whether `key` is allowed now, and if so start its next interval."""
        return self.count_occurrences_unless_throttled(key, now_ms, every_ms) > 0

    def count_occurrences_unless_throttled(self, key: Hashable, now_ms: int, every_ms: int) -> int:
        """Return the occurrences of `key` since it was last allowed, or 0 if it is suppressed.

        The count includes this occurrence.
        """
        entry = self._allowed.get(key)
        suppressed = 0
        if entry is not None:
            allowed_ms, suppressed = entry
            if now_ms - allowed_ms < every_ms:
                self._allowed[key] = (allowed_ms, suppressed + 1)
                return 0
        self._allowed[key] = (now_ms, 0)
        self._allowed.move_to_end(key)
        if len(self._allowed) > self._keys_max:
            self._allowed.popitem(last=False)
        return suppressed + 1

    def reset(self, key: Hashable) -> None:
        """Allow `key` again at once, for example because its last allowed action did not happen."""
        self._allowed.pop(key, None)

    def prune_expired(self, now_ms: int, every_ms: int) -> None:
        """Drop the keys whose interval has elapsed, so that `len` counts only throttled keys."""
        while self._allowed:
            allowed_ms, _suppressed = next(iter(self._allowed.values()))
            if now_ms - allowed_ms < every_ms:
                return
            self._allowed.popitem(last=False)


class TokenBuckets:
    """A token bucket for each key.

    At most `keys_max` keys are tracked. The least recently used key is evicted first.
    """

    def __init__(self, keys_max: int = KEYS_MAX) -> None:
        self._keys_max = keys_max
        self._full_ms: OrderedDict[Hashable, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._full_ms)

    def take_token_or_get_wait_ms(
        self, key: Hashable, now_ms: int, burst: int, every_ms: int
    ) -> int:
        """Take a token and return 0, or return the wait until one is available.

        A bucket holds up to `burst` tokens and gains one every `every_ms`. An `every_ms` of 0
        disables the limit.
        """
        if every_ms <= 0:
            return 0
        while self._full_ms and next(iter(self._full_ms.values())) <= now_ms:
            self._full_ms.popitem(last=False)
        missing_ms = max(self._full_ms.pop(key, 0) - now_ms, 0)
        wait_ms = max(missing_ms + every_ms - burst * every_ms, 0)
        self._full_ms[key] = now_ms + missing_ms + (0 if wait_ms else every_ms)
        if len(self._full_ms) > self._keys_max:
            self._full_ms.popitem(last=False)
        return wait_ms

    def refund_token(self, key: Hashable, every_ms: int) -> None:
        """Return an unused token to its bucket."""
        if key in self._full_ms:
            self._full_ms[key] -= every_ms

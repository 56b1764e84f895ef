"""Lock out sources with too many failed attempts, without affecting other sources.

Invariants: a key that used up its attempts stays locked for a full window, regardless of other
traffic and of broker restarts. Memory and saved state are bounded. Setting the wall clock back
releases no lock, and a wrong clock never extends a lock beyond one window.

A TOTP code has only six digits, so failures are counted per source address. They are not counted
per claimed host name: an attacker would vary the name, and only the real host would be locked out.
Invites cannot be guessed, so their failures go into a separate table. Guessing codes, even from the
same address, therefore cannot lock out an invited host. The same applies to proofs made with the
key of an expired certificate.
"""

import ipaddress
from collections import OrderedDict
from typing import NamedTuple

import msgspec

from broker.common.errors import ThrottledError
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import Millis, UnixSeconds

IPV6_PREFIX = 64
"""An IPv6 host can use a whole /64, so the /64 counts as one source."""
SUBNET_PREFIX_IPV4 = 24
SUBNET_PREFIX_IPV6 = 48
"""Prefix lengths of the subnets that share a limit once the table is full of locked addresses."""
KEYS_MAX = 1024
"""Maximum number of unlocked keys, and of locked keys, in each table."""
SUBNETS_MAX = 256
SUBNET_ATTEMPTS_FACTOR = 16

CODE = "code"
INVITE = "invite"
LOCAL = "local"
KEY = "key"
_GUESSABLE = (CODE, LOCAL)
USE_INVITE_HINT = Sentence(
    t"or use an invite, which is not blocked "
    t"({Command('certmesh invite create HOST', on='the CA')})"
)


def get_source_lockout_key(source: str) -> str:
    """Return the lockout key for a source: its IPv4 address or its IPv6 /64."""
    try:
        address = ipaddress.ip_address(source)
    except ValueError:
        return source
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.ip_network((address, IPV6_PREFIX), strict=False))


def get_subnet_lockout_key(key: str) -> str:
    """Return the subnet that contains a source key, or "" if the key is not an address."""
    try:
        network = ipaddress.ip_network(key)
    except ValueError:
        return ""
    prefix = SUBNET_PREFIX_IPV4 if network.version == 4 else SUBNET_PREFIX_IPV6  # noqa: PLR2004 (IP versions)
    return str(network.supernet(new_prefix=prefix))


class FailureCount(NamedTuple):
    """The failed attempts of one source, and the boot-clock time at which the count expires."""

    failures: int
    until_ms: int


class SavedLockouts(msgspec.Struct, frozen=True):
    """Persisted state: the failure count and the remaining wait as of `at`, by table and key.

    Tables that this release does not know are ignored on restore.
    """

    at: UnixSeconds
    tables: dict[str, dict[str, tuple[int, int]]]
    closed_ms: int = 0


class FailedAttemptTable:
    """Counts failures per key within a time window.

    Locked and unlocked keys are stored separately, so a flood of new keys evicts only the oldest
    unlocked keys and never releases a lock.

    Args:
        attempts: Number of failures within one window that locks a key.
        window_ms: Length of the window, and of the lockout.
        keys_max: Maximum number of locked keys, and of unlocked keys.
    """

    def __init__(self, attempts: int, window_ms: int, keys_max: int = KEYS_MAX) -> None:
        self._attempts = attempts
        self._window_ms = window_ms
        self._keys_max = keys_max
        self._unlocked: OrderedDict[str, FailureCount] = OrderedDict()
        self._locked: OrderedDict[str, FailureCount] = OrderedDict()

    def __len__(self) -> int:
        return len(self._unlocked) + len(self._locked)

    def wait_ms(self, key: str, now_ms: Millis) -> int:
        """Return the remaining lockout time of `key`, or 0 if it is not locked."""
        entry = self._locked.get(key)
        return max(0, entry.until_ms - now_ms) if entry is not None else 0

    def record_failure(self, key: str, now_ms: Millis) -> bool:
        """Count one failure. Return False if the key should be locked but the table is full."""
        self._drop_expired_lockouts(now_ms)
        if key in self._locked:
            return True
        entry = self._unlocked.pop(key, None)
        if entry is None or entry.until_ms <= now_ms:
            entry = FailureCount(0, now_ms + self._window_ms)
        count = entry.failures + 1
        if count >= self._attempts and len(self._locked) < self._keys_max:
            self._locked[key] = FailureCount(count, now_ms + self._window_ms)
            return True
        self._unlocked[key] = FailureCount(min(count, self._attempts - 1), entry.until_ms)
        if len(self._unlocked) > self._keys_max:
            self._unlocked.popitem(last=False)
        return count < self._attempts

    def snapshot(self, now_ms: Millis) -> dict[str, tuple[int, int]]:
        """Return the failure count and remaining wait of every key, locked keys first."""
        entries = [*self._locked.items(), *self._unlocked.items()]
        return {
            key: (entry.failures, entry.until_ms - now_ms)
            for key, entry in entries
            if entry.until_ms > now_ms
        }

    def restore(
        self, snapshot: dict[str, tuple[int, int]], now_ms: Millis, elapsed_ms: int
    ) -> None:
        """Load a snapshot that an earlier broker run took `elapsed_ms` ago."""
        waits = sorted(snapshot.items(), key=lambda item: item[1][1])
        for key, (count, wait_ms) in waits:
            until_ms = now_ms + min(wait_ms - elapsed_ms, self._window_ms)
            if until_ms <= now_ms:
                continue
            entries = self._locked if count >= self._attempts else self._unlocked
            if len(entries) < self._keys_max:
                entries[key] = FailureCount(count, until_ms)

    def _drop_expired_lockouts(self, now_ms: Millis) -> None:
        """Drop expired locks. All locks have the same length, so they expire in insertion order."""
        while self._locked:
            key, entry = next(iter(self._locked.items()))
            if entry.until_ms > now_ms:
                return
            del self._locked[key]


class FailedAttemptLimiter:
    """The lockout tables of one broker.

    Args:
        attempts: Number of failures within one window that locks a source.
        window_ms: Length of the window, and of the lockout.
    """

    def __init__(self, attempts: int, window_ms: int) -> None:
        self._window_ms = window_ms
        self._tables = {
            CODE: FailedAttemptTable(attempts, window_ms),
            INVITE: FailedAttemptTable(attempts, window_ms),
            LOCAL: FailedAttemptTable(attempts, window_ms),
            KEY: FailedAttemptTable(attempts, window_ms),
        }
        self._subnets = FailedAttemptTable(
            attempts * SUBNET_ATTEMPTS_FACTOR, window_ms, SUBNETS_MAX
        )
        self._closed_until_ms = 0
        self._dirty = False

    def __len__(self) -> int:
        return sum(map(len, self._tables.values())) + len(self._subnets)

    def raise_if_local_auth_locked_out(self, source: str, now_ms: Millis) -> None:
        """Raise `ThrottledError` if a local operation, such as an unlock, is locked out."""
        self._raise_if_locked(
            self._get_remaining_lockout_ms(LOCAL, get_source_lockout_key(source), now_ms),
            "for this name",
        )

    def record_local_auth_failure(self, source: str, now_ms: Millis) -> None:
        """Count one failed local attempt."""
        self._count_failure(LOCAL, get_source_lockout_key(source), now_ms)

    def raise_if_locked_out_from_joining(
        self, source: str, now_ms: Millis, *, invited: bool
    ) -> None:
        """Raise `ThrottledError` if the source address is locked out from joining.

        `invited` is True if the request carries an invite instead of a TOTP code.
        """
        key = get_source_lockout_key(source)
        if invited:
            self._raise_if_locked(
                self._get_remaining_lockout_ms(INVITE, key, now_ms), "from this address"
            )
            return
        self._raise_if_locked(
            self._get_remaining_lockout_ms(CODE, key, now_ms), "from this address", USE_INVITE_HINT
        )
        if len(self._subnets):
            wait_ms = self._subnets.wait_ms(get_subnet_lockout_key(key), now_ms)
            self._raise_if_locked(wait_ms, "from this subnet", USE_INVITE_HINT)

    def record_join_failure(self, source: str, now_ms: Millis, *, invited: bool) -> bool:
        """Count one join with a bad credential, and return whether the source is now locked out."""
        key = get_source_lockout_key(source)
        table = INVITE if invited else CODE
        if not self._count_failure(table, key, now_ms) and not invited:
            self._subnets.record_failure(get_subnet_lockout_key(key), now_ms)
        return self._tables[table].wait_ms(key, now_ms) > 0

    def raise_if_expired_renewal_locked_out(self, source: str, now_ms: Millis) -> None:
        """Raise `ThrottledError` if the source may not try to renew an expired certificate.

        Such a renewal is authenticated by proof of possession of the certificate's key.
        """
        self._raise_if_locked(
            self._get_remaining_lockout_ms(KEY, get_source_lockout_key(source), now_ms),
            "from this address",
        )

    def record_proof_of_possession_failure(self, source: str, now_ms: Millis) -> bool:
        """Count a failed proof of an expired certificate's key; return True if now locked out."""
        key = get_source_lockout_key(source)
        self._count_failure(KEY, key, now_ms)
        return self._tables[KEY].wait_ms(key, now_ms) > 0

    def serialize_if_dirty_and_mark_clean(self, now_ms: Millis, now: UnixSeconds) -> bytes:
        """Return the encoded state and mark it clean, or b"" if nothing has changed."""
        if not self._dirty:
            return b""
        self._dirty = False
        tables = {name: table.snapshot(now_ms) for name, table in self._tables.items()}
        return msgspec.msgpack.encode(
            SavedLockouts(now, tables, max(0, self._closed_until_ms - now_ms))
        )

    def mark_dirty(self) -> None:
        """Mark the state as unsaved, after a save was rolled back."""
        self._dirty = True

    def restore(self, raw: bytes, now_ms: Millis, now: UnixSeconds) -> bool:
        """Load the state saved by an earlier run. Return False if it is unreadable.

        In that case all guessable credentials are blocked for one window, so that corrupting the
        state cannot gain an attacker more guesses. Invites are not blocked.
        """
        try:
            saved = msgspec.msgpack.decode(raw, type=SavedLockouts)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            self._closed_until_ms = now_ms + self._window_ms
            self._dirty = True
            return False
        # If the wall clock was set back, assume that no time passed, so the saved waits apply in
        # full.
        elapsed_ms = max(0, now - saved.at) * 1000
        self._closed_until_ms = now_ms + min(saved.closed_ms, self._window_ms) - elapsed_ms
        for name, snapshot in saved.tables.items():
            if name in self._tables:
                self._tables[name].restore(snapshot, now_ms, elapsed_ms)
        return True

    def _get_remaining_lockout_ms(self, table: str, key: str, now_ms: Millis) -> int:
        closed_ms = self._closed_until_ms - now_ms if table in _GUESSABLE else 0
        return max(closed_ms, self._tables[table].wait_ms(key, now_ms))

    def _count_failure(self, table: str, key: str, now_ms: Millis) -> bool:
        self._dirty = True
        return self._tables[table].record_failure(key, now_ms)

    def _raise_if_locked(self, wait_ms: int, scope: str, alternative: Wording = "") -> None:
        if wait_ms > 0:
            wait = f"wait {-(-wait_ms // 1000)} s"
            raise ThrottledError(
                f"too many failed attempts {scope}",
                hint=t"{wait}, {alternative}" if alternative else wait,
                retry_after_ms=wait_ms,
            )

"""IDs that stand for the hosts and devices that a restore, a rollback or a failover may have lost.

The CA no longer knows their real IDs, so it revokes one that it derives from the name and the time
of the loss. That ID is stored and distributed like a guest's, even by earlier releases, and
covers every client certificate that was issued for the name before that time.
"""

import hashlib

_NAME_DIGITS = 32
_TIME_DIGITS = 10
ID_LENGTH = _NAME_DIGITS + _TIME_DIGITS
"""A real holder's ID is shorter."""


def hash_name(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:_NAME_DIGITS]


def make_id(name: str, restored_at: int) -> str:
    return f"{hash_name(name)}{restored_at:0{_TIME_DIGITS}d}"


def parse_id(holder_id: str) -> tuple[str, int] | None:
    """Return the hash of the name and the time, or None for a real holder's ID."""
    name_hash = holder_id[:_NAME_DIGITS]
    time = holder_id[_NAME_DIGITS:]
    return (name_hash, int(time)) if len(holder_id) == ID_LENGTH and time.isdecimal() else None

"""The key IDs and serials by which a KRL revokes a holder without knowing its certificates.

A host certificate's key ID names the member ID, which is never used again once it is revoked.

A user certificate's key ID is the label, until that label is first revoked. A person may be given
access again, so later certificates have another key ID, and a serial made of a hash of the label
and the time of signing. Revoking a label thus takes one key ID and one range of serials, and covers
everything signed until then, even by a primary whose journal was lost.

    bit 63: set    bits 62-36: hash of the label    bits 35-4: Unix time    bits 3-0: random

A person who signs in has the key ID `login:LABEL`, and always such serials, with a hash of that key
ID. A block revokes only the range, so it does not affect an SSH label of the same name.

Random serials have bit 63 clear, so they sort before all of these.
"""

import hashlib
from collections.abc import Iterable

from broker.wire.people.ssh_trust import SSHSerialRange

_POSITION_BITS = 36
_RANDOM_BITS = 4
_RANDOM_MASK = (1 << _RANDOM_BITS) - 1
_TIME_MAX = (1 << (_POSITION_BITS - _RANDOM_BITS)) - (1 << 20)
"""Leaves room for later serials, even after a revocation by a clock that is a century ahead."""


def make_host_key_id(member_id: str) -> str:
    return f"member:{member_id}"


def make_login_key_id(label: str) -> str:
    return f"login:{label}"


def make_readmitted_key_id(label: str) -> str:
    """Return the key ID for a label that was revoked before. No label can contain `+`."""
    return f"{label}+new"


def choose_last_revoked_serial(label: str, now: int, used: Iterable[str]) -> str:
    """Return the end of a range that covers the serials `used` and all others signed so far."""
    return max((f"{_make_serial(label, now) | _RANDOM_MASK:016x}", *used))


def choose_readmitted_serial(label: str, now: int, used: Iterable[str], random_byte: int) -> str:
    """Return a serial above those `used` by the label's certificates and revocations."""
    fresh = _make_serial(label, now) | random_byte & _RANDOM_MASK
    return f"{max((fresh, *(int(serial, 16) + 1 for serial in used))):016x}"


def get_revoked_range(last_serial: str) -> SSHSerialRange:
    first = int(last_serial, 16) >> _POSITION_BITS << _POSITION_BITS
    return SSHSerialRange(f"{first:016x}", last_serial)


def get_serial_time(serial: str) -> int:
    return int(serial, 16) % (1 << _POSITION_BITS) >> _RANDOM_BITS


def _make_serial(label: str, now: int) -> int:
    prefix = (
        int.from_bytes(hashlib.sha256(label.encode()).digest()[:8]) | 1 << 63
    ) >> _POSITION_BITS
    return prefix << _POSITION_BITS | min(now, _TIME_MAX) << _RANDOM_BITS

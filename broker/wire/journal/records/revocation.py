"""The journal record that revokes one certificate, and the reasons that have an effect."""

from broker.wire.base import JournalRecord
from broker.wire.ids import Hex, Text, UnixSeconds

KEY_COMPROMISE_REASON = "key compromise"
"""A revocation with this reason, alone or before a colon, blocks the keys that it covers.

It is part of the reason text so that the revocation records of every release can carry it.
"""
THEFT_REASON = "stolen"


def is_key_compromise(reason: str) -> bool:
    return reason.partition(":")[0].strip().lower() == KEY_COMPROMISE_REASON


def is_theft(reason: str) -> bool:
    """Return whether a host's revocation says that someone else has its keys."""
    return reason.partition(":")[0].strip().lower() in {THEFT_REASON, KEY_COMPROMISE_REASON}


class CertificateRevoked(JournalRecord, frozen=True, tag="certificate.revoked"):
    """A certificate was revoked that the ledger does not know, or that a member has replaced.

    If only the serial number was given, `not_after` is an upper bound and the last three fields are
    empty. Without a serial number, the record only blocks a compromised key that members reported.
    """

    serial: Hex
    not_after: UnixSeconds
    reason: Text
    key_hash: Hex = ""
    holder: Text = ""
    names: tuple[Text, ...] = ()

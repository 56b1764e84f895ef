"""Compute how long a host's services keep working unattended, and what expires first.

With mutual TLS, both sides check every certificate and CRL in the chain on each connection, so the
earliest expiry breaks the service. All outage tolerance figures are computed here.
"""

from typing import Literal, NamedTuple

import msgspec

from broker.common.units import UnixSeconds

ExpiringPart = Literal[
    "root certificate",
    "root revocation list",
    "issuing certificate",
    "revocation list",
    "certificate",
]
"""In order of precedence: if two parts expire together, the first is reported as the cause."""
CRL_PARTS: frozenset[ExpiringPart] = frozenset({"revocation list", "root revocation list"})


class ExpiryDates(msgspec.Struct, frozen=True):
    """The expiry of each certificate and CRL that a host's services check, or None if absent.

    `certificate` is the one actually served. `crl` is the issuing CA's CRL.
    """

    certificate: UnixSeconds | None = None
    issuing: UnixSeconds | None = None
    root: UnixSeconds | None = None
    crl: UnixSeconds | None = None
    root_crl: UnixSeconds | None = None


class EarliestHostExpiry(NamedTuple):
    """The time at which a host's services stop working, and the part that expires then."""

    at: UnixSeconds
    part: ExpiringPart


def find_earliest_expiry(dates: ExpiryDates) -> EarliestHostExpiry | None:
    """Return the earliest expiry, or None if the host has no certificate.

    OpenSSL already rejects the certificate or CRL during that second.
    """
    if dates.certificate is None:
        return None
    ranked: tuple[tuple[ExpiringPart, UnixSeconds | None], ...] = (
        ("root certificate", dates.root),
        ("root revocation list", dates.root_crl),
        ("issuing certificate", dates.issuing),
        ("revocation list", dates.crl),
        ("certificate", dates.certificate),
    )
    expiries = [EarliestHostExpiry(at, part) for part, at in ranked if at is not None]
    return min(expiries, key=lambda expiry: expiry.at)

"""Expiry dates of the CA certificates and CRLs that services check, as known to this node.

Members report their CRL's expiry in heartbeats, because they may not have fetched a new one for
weeks. A member that does not report it (an older release) is assumed to have this node's CRL.
"""

import functools
from contextlib import suppress

from broker.common.duration import format_duration_floor
from broker.common.errors import StorageError
from broker.common.units import UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.signing.crl import get_issuing_certificate_der, load_crls
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki.authority import pem_to_der
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.crl import read_crl_next_update
from broker.wire.certificates.expiry_dates import ExpiryDates

CRL_WARNING_S = 3 * 86_400
"""Warn if a CRL expires sooner than this.

CRLs are reissued halfway through their validity, which leaves more than this in every release.
"""


def format_crl_expiry_warning(crl: UnixSeconds | None, now: UnixSeconds) -> str:
    """Return a warning that starts with "CRL" if a host's CRL expires soon, otherwise "".

    The caller can prefix the text, as in "its CRL expires ...".
    """
    if crl is None or crl >= now + CRL_WARNING_S:
        return ""
    if crl <= now:
        return "CRL has expired: services that check it reject all certificates"
    remaining = format_duration_floor(crl - now)
    return (
        f"CRL expires in {remaining} and has not been refreshed: services will then reject all "
        "certificates"
    )


def get_for_local_ca_and_crl(authority: AuthorityState) -> ExpiryDates:
    """Return the expiry dates of the CA certificates and CRLs on this host.

    If the ledger is unreadable, return the last known dates, since operators need the status most
    then.
    """
    membership = authority.node.membership
    if membership is None:
        return ExpiryDates()
    root = _decode_root(membership.root_pem)
    with suppress(StorageError):
        authority.expiry_dates = read_ca_and_crl_expiry_dates(
            authority.ledger, get_issuing_certificate_der(authority), root
        )
    return authority.expiry_dates


def read_ca_and_crl_expiry_dates(ledger: Ledger, issuing: bytes, root: bytes) -> ExpiryDates:
    """Return the expiry dates of two CA certificates (DER) and of their CRLs in `ledger`."""
    stored = load_crls(ledger)
    crl = stored.next_update if stored is not None and stored.crl else 0
    return ExpiryDates(
        issuing=_read_certificate_expiry(issuing) if issuing else None,
        root=_read_certificate_expiry(root),
        crl=UnixSeconds(crl) if crl else None,
        root_crl=_read_crl_expiry(stored.root_crl)
        if stored is not None and stored.root_crl
        else None,
    )


@functools.lru_cache(maxsize=2)
def _decode_root(pem: str) -> bytes:
    return pem_to_der(pem)


@functools.lru_cache(maxsize=8)
def _read_certificate_expiry(der: bytes) -> UnixSeconds:
    return UnixSeconds(int(parse_der_certificate(der).not_valid_after_utc.timestamp()))


@functools.lru_cache(maxsize=8)
def _read_crl_expiry(der: bytes) -> UnixSeconds | None:
    end = read_crl_next_update(der)
    return None if end is None else UnixSeconds(end)

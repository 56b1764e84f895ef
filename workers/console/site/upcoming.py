"""The overview's list of the next expiry dates that need a person, because nothing renews them."""

from collections.abc import Iterator
from urllib.parse import quote

import msgspec

from broker.common.units import UnixSeconds
from broker.wire.authority.ca import CAInfoView, GetCAInfo
from broker.wire.certificates.inventory import (
    CertificateListEntry,
    CertificatesView,
    ListCertificates,
)
from workers.console.site.certificates import PAGE_SIZE, search_certificates
from workers.shared.httpserver.routes import BrokerRequester

SHOWN = 7
SOON_S = 30 * 86_400
SHORT_LIVED_S = 8 * 86_400
"""A certificate with a shorter lifetime is for temporary access, and is meant to expire."""


class ManualRenewal(msgspec.Struct, frozen=True):
    """Something that expires at `at`, with the page that shows it."""

    at: UnixSeconds
    name: str
    kind: str
    path: str


async def list_manual_renewals(broker: BrokerRequester) -> list[ManualRenewal]:
    """Return the earliest ones, out of the guests, the SSH users and the CA's own certificates."""
    renewals = list(_iter_ca_renewals(await broker.ask(GetCAInfo(), CAInfoView)))
    guests = await search_certificates(
        broker, ListCertificates("active", "guest", limit=PAGE_SIZE), _is_manual
    )
    renewals += (
        ManualRenewal(entry.not_after, entry.holder, "device", f"/guests/{quote(entry.holder)}")
        for entry in guests.certificates
    )
    users = await broker.ask(
        ListCertificates("active", "ssh-user", limit=PAGE_SIZE), CertificatesView
    )
    renewals += (
        ManualRenewal(entry.not_after, entry.holder, "person, SSH", "/ssh")
        for entry in filter(_is_manual, users.certificates)
    )
    return sorted(renewals, key=lambda renewal: renewal.at)[:SHOWN]


def _is_manual(certificate: CertificateListEntry) -> bool:
    lifetime_s = certificate.not_after - (certificate.not_before or 0)
    return certificate.method == "manual" and lifetime_s >= SHORT_LIVED_S


def _iter_ca_renewals(ca: CAInfoView) -> Iterator[ManualRenewal]:
    if ca.outside_until is not None:
        yield ManualRenewal(ca.outside_until, "Cross-signature", ca.outside_root, "/certificates")
    if ca.issuing_not_after < ca.root_not_after:
        yield ManualRenewal(ca.issuing_not_after, "Intermediate CA", "", "/certificates")
    yield ManualRenewal(ca.root_not_after, "Root CA", "", "/trust")

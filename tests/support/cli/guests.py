"""Sample admin API replies for a printer and a phone, which have certificates but run no node."""

from broker.common.units import UnixSeconds
from broker.wire.certificates.guests import GuestCertificate, GuestListEntry, GuestView
from broker.wire.node import GuestsSummary
from tests.support.cli.sample_views import DAY_S, NOW

YEAR_S = 365 * DAY_S
BEGAN, ENDS = UnixSeconds(NOW - 265 * DAY_S), UnixSeconds(NOW + 100 * DAY_S)

PHONE = GuestListEntry(
    guest_id="c4" * 16,
    label="phone-anna",
    names=("phone-anna.home.internal",),
    use="client",
    lifetime_s=YEAR_S,
    state="active",
    created_at=UnixSeconds(NOW - 5 * DAY_S),
    not_after=UnixSeconds(NOW + 360 * DAY_S),
)
PRINTER = GuestListEntry(
    guest_id="9f" * 16,
    label="printer",
    names=("printer.home.arpa",),
    use="server",
    lifetime_s=YEAR_S,
    state="active",
    created_at=BEGAN,
    not_after=ENDS,
)
GUESTS = (PHONE, PRINTER)
GUESTS_SUMMARY = GuestsSummary(len(GUESTS), PRINTER.label, ENDS)
PRINTER_VIEW = GuestView(
    PRINTER, (GuestCertificate("4e263c7b", PRINTER.names, BEGAN, ENDS, "active", "csr"),)
)

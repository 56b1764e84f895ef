"""When the service and SSH host certificates that members have deployed expire.

A member's report names the certificate that is really in use. Without a report, the newest one that
was issued for each of its services is assumed.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from broker.common.units import UnixSeconds
from broker.server.engine.host_reports.deployments import DeploymentTable
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries.inventory import CertificateFilter
from broker.wire.certificates.inventory import HolderKind

UNREPORTED_MAX = 256
"""Limit on the issued certificates that are checked for a missing report, earliest expiry first."""


class DeployedExpiry(NamedTuple):
    """The expiry of one certificate. `service` is empty for the SSH host certificate."""

    not_after: UnixSeconds
    member_id: str
    service: str = ""

    def describe(self, host: str) -> str:
        return f"service {self.service} on {host}" if self.service else f"SSH on {host}"


class ExpiryFinder:
    """Finds deployed certificates by expiry, and looks up each SSH serial only once."""

    def __init__(self) -> None:
        self._ssh: dict[str, UnixSeconds] = {}

    def list_before(
        self, before: int, ledger: Ledger, reports: DeploymentTable, ssh_serials: Mapping[str, str]
    ) -> list[DeployedExpiry]:
        """Return those that expire before a time, earliest first. Some members may have left.

        `ssh_serials` has the serial of each SSH host certificate, by member ID.
        """
        known = self._ssh
        self._ssh = {}
        found = list(_iter_services(before, ledger, reports))
        for member_id, serial in ssh_serials.items():
            if not_after := known.get(serial) or _find_ssh_expiry(ledger, serial):
                self._ssh[serial] = not_after
                if not_after < before:
                    found.append(DeployedExpiry(not_after, member_id))
        return sorted(found)


def find_first_of_active_member(
    ledger: Ledger, expiries: list[DeployedExpiry]
) -> tuple[DeployedExpiry, str] | None:
    """Return the first entry whose member is still active, with the member's name."""
    for expiry in expiries:
        member = ledger.member(expiry.member_id)
        if member is not None and member.state == "active":
            return expiry, member.host
    return None


def _find_ssh_expiry(ledger: Ledger, serial: str) -> UnixSeconds | None:
    selection = CertificateFilter(kinds=(HolderKind.SSH_HOST,), serial=serial)
    rows = ledger.list_certificates(selection, 1) if serial else ()
    return rows[0].not_after if rows else None


def _iter_services(
    before: int, ledger: Ledger, reports: DeploymentTable
) -> Iterator[DeployedExpiry]:
    for member_id, row in reports.items():
        for report in row.reports:
            if report.needs_ca_at is not None and report.needs_ca_at < before:
                yield DeployedExpiry(report.needs_ca_at, member_id, report.label)
    selection = CertificateFilter(kinds=(HolderKind.SERVICE,), state="active", expired_at=before)
    for issued in ledger.list_certificates(selection, UNREPORTED_MAX):
        guest = ledger.get_guest(issued.holder_id)
        if guest is not None and issued.not_after < before and reports.get(guest.host_id) is None:
            yield DeployedExpiry(issued.not_after, guest.host_id, guest.service)

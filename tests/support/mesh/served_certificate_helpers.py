"""Helpers that renew members, report their served certificates, and read the resulting status."""

from typing import Any

from broker.common.clock import wall_clock_s
from broker.common.units import UnixSeconds
from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import (
    RenewalAnswer,
    RenewCallerCertificate,
    ReportInstalledCertificate,
    ReportOwnCertificate,
)
from broker.wire.ids import ServedState, Service
from broker.wire.node import GetStatus, MemberListEntry, OutageToleranceView, StatusView
from tests.support.mesh.deferred_replies import wait_for_deferred_reply
from tests.support.mesh.in_process_broker import make_csr, peer_from_certificate
from tests.support.mesh.in_process_mesh import InProcessMesh

DAY_S = 86_400
REPORT_INTERVAL_MS = 2_250
"""A member may change its reported state only once every two seconds."""
RENEWING_AT_ONCE: dict[str, Any] = {"renewal": {"attempt_every": "0s", "jitter": 0.0}}


def status(mesh: InProcessMesh, host: str = "atlas") -> StatusView:
    """Return the data behind `certmesh status` on `host`."""
    return mesh[host].ask(Service.CONSOLE, GetStatus(), StatusView)


def get_member_status(mesh: InProcessMesh, host: str, at: str = "atlas") -> MemberListEntry:
    """Return the status entry for member `host` as seen by node `at`."""
    return next(member for member in status(mesh, at).members if member.host == host)


def get_outage_budget_status(mesh: InProcessMesh, at: str = "atlas") -> OutageToleranceView:
    """Return the report of node `at` on whether all hosts would survive a CA outage.

    The length of the outage is the configured outage budget.
    """
    outage = status(mesh, at).outage
    assert outage is not None
    return outage


def has_status_warning(mesh: InProcessMesh, *words: str) -> bool:
    """Return whether any of the primary's status warnings contains all of `words`."""
    return any(all(word in text for word in words) for text in status(mesh).warnings)


def issue_certificate_without_installing(mesh: InProcessMesh, host: str) -> IssuedCertificateChain:
    """Issue a member's next certificate without installing it."""
    node = mesh[host]
    request = RenewCallerCertificate(peer=node.peer, csr=make_csr(host))
    return mesh.primary().receive(request, RenewalAnswer).issued


def install_and_report_certificate(
    mesh: InProcessMesh,
    host: str,
    issued: IssuedCertificateChain,
    state: ServedState,
    detail: str = "",
) -> None:
    """Make `issued` the member's TLS client certificate and report the deployment result."""
    mesh[host].peer = peer_from_certificate(issued, host)
    report_served_state(mesh, host, issued, state, detail)


def report_served_state(
    mesh: InProcessMesh,
    host: str,
    issued: IssuedCertificateChain,
    state: ServedState,
    detail: str = "",
) -> None:
    """Report a certificate's deployment state to the member's broker and the primary."""
    mesh.run(REPORT_INTERVAL_MS)
    node = mesh[host]
    note = ReportOwnCertificate(
        True, issued.serial, wall_clock_s(), issued.not_after, state, detail
    )
    node.ask(Service.RENEWAL, note, Ack)
    request = ReportInstalledCertificate(issued.serial, state, detail, peer=node.peer)
    mesh.primary().receive(request, Ack)


def renew(mesh: InProcessMesh, host: str) -> IssuedCertificateChain:
    """Issue and install a member's next certificate and report it as served."""
    issued = issue_certificate_without_installing(mesh, host)
    install_and_report_certificate(mesh, host, issued, "served")
    return issued


def get_current_certificate(mesh: InProcessMesh, host: str) -> IssuedCertificateChain:
    """Return the member's current certificate from the primary's ledger."""
    stored = mesh["atlas"].broker.ledger.certificate(mesh[host].peer.serial)
    assert stored is not None
    row = stored[1]
    return IssuedCertificateChain(
        serial=row.serial,
        leaf=row.certificate,
        issuing=b"",
        root=b"",
        not_before=UnixSeconds(row.not_before),
        not_after=UnixSeconds(row.not_after),
        renew_at=UnixSeconds(row.renew_at),
    )


def advance_days_and_send_heartbeats(mesh: InProcessMesh, days: float) -> None:
    """Advance the clock by `days`, then let every node send heartbeats."""
    mesh.clock.advance(int(days * DAY_S * 1000))
    mesh.run(2_000)


def set_policy(mesh: InProcessMesh, patch: PolicyPatch) -> PolicyView:
    return wait_for_deferred_reply(mesh["atlas"].broker, SetPolicy(patch, "ann"), PolicyView)

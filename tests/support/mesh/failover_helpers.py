"""Failover, replication and CRL helpers for tests that use an `InProcessMesh`."""

from collections.abc import Callable

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker.common.units import UnixSeconds
from broker.server.rules.pki.crl import sign_crl
from broker.wire.cluster.failover_probes import FailoverPlan, GetFailoverPlan
from broker.wire.cluster.replication import (
    GetRosterSyncPlan,
    InstallJournalPage,
    JournalPageApplied,
    JournalPageReply,
    ReadJournal,
    RosterSyncPlan,
)
from broker.wire.cluster.signed_statements import KeyHolderRoleReport
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CRLInstalled,
    GetCACertificatesAndCRLs,
    InstallCRL,
)
from broker.wire.ids import Service
from tests.support.mesh.in_process_mesh import InProcessMesh

MakeMesh = Callable[..., InProcessMesh]


def stop_primary_and_await_failover(
    mesh: InProcessMesh, lost: str = "atlas", successor: str = "birch"
) -> None:
    """Stop the primary and wait until the standby has taken over."""
    mesh[lost].down = True
    mesh.run(12_000, until=lambda: mesh.is_active_primary(mesh[successor]))


def get_journal_event_names(mesh: InProcessMesh, host: str) -> list[str]:
    """Return the event names in a node's journal."""
    return [row.event for row in mesh[host].broker.ledger.list_audit_rows(0, 1000)]


def get_role_report(mesh: InProcessMesh, host: str) -> KeyHolderRoleReport:
    """Return the role, term and journal position that `host` currently reports to its peers."""
    plan = mesh[host].ask(Service.FAILOVER, GetFailoverPlan(), FailoverPlan)
    assert plan.claim is not None
    return plan.claim


def next_journal_page_for_standby(mesh: InProcessMesh) -> bytes:
    """Return the next journal page that standby `birch` would fetch from primary `atlas`."""
    plan = mesh["birch"].ask(Service.ROSTER_SYNC, GetRosterSyncPlan(), RosterSyncPlan)
    read = ReadJournal(peer=mesh["birch"].peer, locator=plan.locator)
    return mesh["atlas"].ask(Service.GATEWAY, read, JournalPageReply).page


def install_journal_page_on_standby(
    mesh: InProcessMesh, page: bytes, asked_after: str = ""
) -> JournalPageApplied:
    """Install a journal page from primary `atlas` on standby `birch`."""
    asked = asked_after or mesh["birch"].broker.ledger.head.hash
    return mesh["birch"].ask(
        Service.ROSTER_SYNC, InstallJournalPage("atlas", page, asked), JournalPageApplied
    )


def copy_crls(mesh: InProcessMesh, target: str, source: str = "atlas") -> CRLInstalled:
    """Copy the CRLs from `source` to `target`, as the roster-sync worker does."""
    trust = get_ca_certificates_and_crls(mesh, source)
    request = InstallCRL(crls_to_pem(trust.crl, trust.root_crl), source)
    return mesh[target].ask(Service.ROSTER_SYNC, request, CRLInstalled)


def get_ca_certificates_and_crls(mesh: InProcessMesh, host: str) -> CACertificatesAndCRLsReply:
    """Return the CA certificates and CRLs that a node serves on its enrollment port."""
    return mesh[host].ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)


def install_expiring_crl(mesh: InProcessMesh, host: str, left_s: int) -> UnixSeconds:
    """Install a CRL on `host` that expires in `left_s` seconds and return its expiry time.

    Earlier releases could leave such CRLs behind.
    """
    issuer, now = mesh["atlas"].broker.subsystems.authority.keys.issuer, int(mesh.clock.wall())
    assert issuer is not None
    trust = get_ca_certificates_and_crls(mesh, "atlas")
    until = now + left_s
    old = sign_crl(issuer, [], number=trust.crl_number + 1, now=now - 60, next_update=until)
    request = InstallCRL(crls_to_pem(old, trust.root_crl), "atlas")
    assert mesh[host].ask(Service.ROSTER_SYNC, request, CRLInstalled).changed
    mesh.run(2_500)
    return UnixSeconds(until)


def get_crl_validity_period(shown: CACertificatesAndCRLsReply) -> tuple[int, int]:
    """Return the CRL's thisUpdate and nextUpdate times."""
    assert shown.this_update is not None
    assert shown.next_update is not None
    return shown.this_update, shown.next_update


def crls_to_pem(*crls: bytes) -> bytes:
    """Convert DER-encoded CRLs to concatenated PEM."""
    return b"".join(x509.load_der_x509_crl(der).public_bytes(Encoding.PEM) for der in crls)

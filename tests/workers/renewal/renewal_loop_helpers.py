"""Run the renewal loop against a broker with a queue of work."""

from typing import Any

import msgspec
from cryptography import x509

from broker.common.runtime.paths import Paths
from broker.common.settings.loading import load_settings
from broker.wire.base import Ack
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import (
    RenewalAnswer,
    RenewWithLease,
    ReportOwnCertificate,
)
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.processes.work import (
    CompleteWork,
    ExtendLease,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    ReleaseLease,
    WorkItem,
)
from tests.support.stub_broker import StubBroker
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.renewal.loop import JobFactory, RenewalLoop
from workers.shared.certificates.store import CertificateStore
from workers.shared.loop import run_worker_loop


class WorkQueueBroker(StubBroker):
    """A stub broker that hands out the queued work items and signs CSRs with a test CA."""

    def __init__(self, paths: Paths, ca: SmallCA, *items: WorkItem, ttl_ms: int = 60_000) -> None:
        super().__init__(
            paths,
            {
                LeaseWork: self._handle_work_lease_request,
                CompleteWork: lambda _: Ack(),
                ExtendLease: lambda _: Ack(),
                ReleaseLease: lambda _: Ack(),
                ReportOwnCertificate: lambda _: Ack(),
                RenewWithLease: self._sign_csr,
            },
        )
        self._ca = ca
        self._ttl_ms = ttl_ms
        self.items = list(items)
        self.next_in_ms = 5000
        self.leased = 0

    @property
    def reported_work_results(self) -> list[Any]:
        """The results that the worker reported, in order."""
        return [request.result for request in self.received_requests(CompleteWork)]

    def _handle_work_lease_request(self, _: LeaseWork) -> LeaseWorkReply:
        if not self.items:
            return LeaseWorkReply(None, self.next_in_ms)
        self.leased += 1
        return LeaseWorkReply(Lease(self.leased, self._ttl_ms, self.items.pop(0)), 0)

    def _sign_csr(self, request: RenewWithLease) -> RenewalAnswer:
        return RenewalAnswer(issue_certificate_chain(self._ca, request.csr))


def issue_certificate_chain(ca: SmallCA, csr: bytes) -> IssuedCertificateChain:
    """Sign `csr` for the host in its subject and return the result as `IssuedCertificateChain`."""
    (name,) = x509.load_der_x509_csr(csr).subject
    leaf = ca.sign_csr(csr, str(name.value))
    parsed = x509.load_der_x509_certificate(leaf)
    return IssuedCertificateChain(
        serial=format(parsed.serial_number, "x"),
        leaf=leaf,
        issuing=ca.issuing,
        root=ca.root,
        not_before=0,  # type: ignore[arg-type]  # unused
        not_after=0,  # type: ignore[arg-type]  # unused
        renew_at=0,  # type: ignore[arg-type]  # unused
    )


def write_membership_file(paths: Paths, ca: SmallCA) -> None:
    """Write the membership file for `nas`."""
    membership = Membership(
        mesh_id="01",
        mesh_name="test",
        pin=ca.pin,
        root_pem=ca.root_pem,
        host="nas",
        member_id="ab",
        server_name=f"nas.{DOMAIN}",
        primary=NodeEndpoint("atlas", ("127.0.0.1",), 1, 1, f"atlas.{DOMAIN}"),
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))


def run_one_renewal_iteration(paths: Paths, build: JobFactory | None = None) -> int:
    """Run one iteration of the renewal loop and return the exit status."""
    settings = load_settings(paths.settings)
    return run_worker_loop(RenewalLoop(settings, paths, build), settings, paths, once=True)


def read_live_certificate_serial(store: CertificateStore) -> str:
    """Return the serial of the live certificate."""
    certificate = store.load_live_certificate()
    assert certificate is not None
    return certificate.serial

"""A member whose certificate has expired, and a primary that renews it."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common.runtime.paths import Paths
from broker.common.settings.loading import load_settings
from broker.common.units import UnixSeconds
from broker.wire.base import Ack
from broker.wire.hosts import renewal_proofs
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import RenewalAnswer, RenewExpiredBody, ReportOwnCertificate
from broker.wire.node import GetNode, Membership, NodeEndpoint
from broker.wire.processes.work import (
    CompleteWork,
    ExtendLease,
    InstallResult,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    ReleaseLease,
    RenewOwnCertificate,
    WorkFailed,
)
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.small_ca import DAY, DOMAIN, SmallCA, now
from tests.support.workers.worker_loop_helpers import make_enrolled_node_view
from workers.renewal.loop import RenewalLoop
from workers.shared.certificates.store import CertificateStore
from workers.shared.loop import run_worker_loop

MESH_ID = "01" * 16
RENEW_EXPIRED = ("POST", "/v1/renew-expired")


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def store(paths: Paths, ca: SmallCA) -> CertificateStore:
    """The store of member `nas`, whose certificate expired yesterday."""
    slept = UnixSeconds(int((now() - 2 * DAY).timestamp()))
    found = CertificateStore(paths.certificates, "nas", now=lambda: slept)
    leaf = ca.sign_csr(found.prepare_csr(), "nas", starts=now() - 3 * DAY, lasts=2 * DAY)
    found.install(leaf, ca.issuing, ca.root)
    membership = Membership(
        mesh_id=MESH_ID,
        mesh_name="test",
        pin=ca.pin,
        root_pem=ca.root_pem,
        host="nas",
        member_id="ab",
        server_name=f"nas.{DOMAIN}",
        primary=NodeEndpoint("atlas", ("127.0.0.1",), 1, 1, f"atlas.{DOMAIN}"),
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))
    return CertificateStore(paths.certificates, "nas")


class RenewExpiredHandler:
    """A fake `/v1/renew-expired` handler.

    It verifies the old key's signature and issues a new certificate.
    """

    def __init__(self, ca: SmallCA) -> None:
        self._ca = ca
        self.asked: list[RenewExpiredBody] = []

    def __call__(self, visit: RecordedRequest) -> RenewalAnswer:
        body = msgspec.json.decode(visit.body, type=RenewExpiredBody)
        self.asked.append(body)
        key = x509.load_der_x509_certificate(body.leaf).public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey)
        statement = renewal_proofs.build_expired_cert_statement(MESH_ID, body.leaf, body.csr)
        key.verify(body.signature, statement, ec.ECDSA(hashes.SHA256()))
        return RenewalAnswer(issue_certificate_chain(self._ca, body.csr))


def issue_certificate_chain(ca: SmallCA, csr: bytes) -> IssuedCertificateChain:
    """Sign `csr` and return the result as `IssuedCertificateChain`."""
    leaf = ca.sign_csr(csr, "nas", lasts=30 * DAY)
    serial = format(x509.load_der_x509_certificate(leaf).serial_number, "x")
    zero = UnixSeconds(0)
    return IssuedCertificateChain(serial, leaf, ca.issuing, ca.root, zero, zero, zero)


@pytest.fixture
def handler(ca: SmallCA) -> RenewExpiredHandler:
    """The primary's handler for requests to renew an expired certificate."""
    return RenewExpiredHandler(ca)


@pytest.fixture
def primary(ca: SmallCA, handler: RenewExpiredHandler) -> Iterator[FakeNode]:
    """A fake enrollment server for the primary."""
    with FakeNode(ca, {RENEW_EXPIRED: handler, ("POST", "/v1/installed"): lambda _: Ack()}) as node:
        yield node


def run_own_certificate_renewal(
    paths: Paths, *endpoints: NodeEndpoint
) -> InstallResult | WorkFailed:
    """Run one renewal job against the given endpoints and return its result."""
    item = RenewOwnCertificate(
        host="nas",
        sans=(f"nas.{DOMAIN}",),
        via_broker=False,
        primary=endpoints[0] if endpoints else None,
        by_old_key=True,
        doors=endpoints,
    )
    leases = [LeaseWorkReply(Lease(1, 60_000, item), 0)]
    table: dict[Any, Any] = {
        LeaseWork: lambda _: leases.pop() if leases else LeaseWorkReply(None, 5000),
        CompleteWork: lambda _: Ack(),
        ExtendLease: lambda _: Ack(),
        ReleaseLease: lambda _: Ack(),
        ReportOwnCertificate: lambda _: Ack(),
        GetNode: lambda _: make_enrolled_node_view("nas"),
    }
    with StubBroker(paths, table) as broker:
        settings = load_settings(paths.settings)
        assert run_worker_loop(RenewalLoop(settings, paths), settings, paths, once=True) == 0
        (done,) = broker.received_requests(CompleteWork)
    assert isinstance(done.result, InstallResult | WorkFailed)
    return done.result


def make_endpoint_with_closed_mesh_port(node: FakeNode) -> NodeEndpoint:
    """Return the node's endpoint with a closed mesh port, so that only enrollment is reachable."""
    return msgspec.structs.replace(node.endpoint(), mesh_port=1)

"""Certificates for guests (holders that run no node): granted names only, one purpose, no reuse.

A name that already has a holder is never granted again.
"""

from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import (
    ConflictError,
    MeshError,
    NameNotAllowedError,
    NotAMemberError,
    RevokedError,
)
from broker.server.engine.core.caller import Caller
from broker.server.holders.guests.grants import NewGuestParams, create_guest
from broker.server.holders.guests.issue import GuestCertificateParams, issue_guest_certificate
from broker.server.holders.guests.names import list_names_needing_acme_challenge
from broker.server.ledger.rows import GuestRow
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.server.rules.pki.csr import parse_csr
from broker.wire.base import Ack
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CreateInvite,
    GetCACertificatesAndCRLs,
    InviteView,
    IssuedCertificateChain,
)
from broker.wire.hosts.roster import WhoAmI, WhoAmIAnswer
from broker.wire.ids import Service
from tests.support.mesh.cross_signing_helpers import (
    cross_sign_with_external_root,
    install_cross_certificates,
)
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr, peer_from_certificate
from tests.support.mesh.in_process_mesh import InProcessMesh
from tests.support.pki.external_roots import ExternalRootFiles, make_external_root

TV = "tv.home.arpa"


@pytest.fixture
def two_node_mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with atlas as primary and birch as a member."""
    return make_mesh("birch")


def make_console_caller() -> Caller:
    """Return a console caller with the current time."""
    return Caller(b"x", None, Service.CONSOLE, b"", 5000, boottime_ms(), wall_clock_s(), b"x")  # type: ignore[arg-type]  # no socket


def create_and_commit_guest(broker: InProcessBroker, spec: NewGuestParams) -> GuestRow:
    """Register a certificate holder that runs no node (a guest) as an operator, and commit it."""
    batch = broker.dispatcher.start_request_batch()
    try:
        guest = create_guest(broker.subsystems.guests, batch, make_console_caller(), spec, "ann")
    except MeshError:
        batch.rollback()
        raise
    broker.dispatcher.finish(batch, [])
    return guest


def issue_certificate(
    broker: InProcessBroker, guest: GuestRow, *names: str, csr: bytes = b""
) -> IssuedCertificateChain:
    """Issue a certificate to `guest` and commit it."""
    request = parse_csr(csr or make_csr("whatever"))
    batch = broker.dispatcher.start_request_batch()
    try:
        order = GuestCertificateParams(request, names, "csr")
        issued = issue_guest_certificate(
            broker.subsystems.guests, batch, make_console_caller(), guest, order
        )
    except MeshError:
        batch.rollback()
        raise
    broker.dispatcher.finish(batch, [])
    return issued


def make_rsa_csr() -> bytes:
    """Return a CSR like an old printer's, with an RSA key and an arbitrary common name."""
    key = rsa.generate_private_key(65_537, 2048)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "NPI1234")])
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def test_server_guest_certificate_is_not_valid_for_client_auth(
    two_node_mesh: InProcessMesh,
) -> None:
    """With clientAuth, any proxy's server certificate could log in wherever the CA is trusted."""
    broker = two_node_mesh.primary().broker
    issued = issue_certificate(
        broker,
        create_and_commit_guest(broker, NewGuestParams("tv", (TV, "127.0.0.9"))),
        csr=make_rsa_csr(),
    )
    leaf = x509.load_der_x509_certificate(issued.leaf)
    assert [name.value for name in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)] == [TV]
    usage = leaf.extensions.get_extension_for_class(x509.KeyUsage).value
    assert usage.key_encipherment
    uses = list(leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    assert uses == [ExtendedKeyUsageOID.SERVER_AUTH]
    root, intermediates = x509.load_der_x509_certificate(issued.root), [issued.issuing]
    policy = PolicyBuilder().store(Store([root]))
    chain = [x509.load_der_x509_certificate(der) for der in intermediates]
    policy.build_server_verifier(x509.DNSName(TV)).verify(leaf, chain)
    with pytest.raises(VerificationError):
        policy.build_client_verifier().verify(leaf, chain)


@pytest.fixture
def external_root(request: pytest.FixtureRequest, tmp_path: Path) -> ExternalRootFiles:
    """An external root, created before the mesh, that is valid for `request.param` days."""
    return make_external_root(tmp_path, "RSA, any length", days=request.param)


@pytest.mark.long
@pytest.mark.parametrize(
    ("external_root", "is_sent"), [(100, True), (20, False)], indirect=["external_root"]
)
def test_guest_certificate_is_capped_at_cross_certificate_expiry_or_issued_without_it(
    external_root: ExternalRootFiles, make_mesh: MakeMesh, *, is_sent: bool
) -> None:
    """A certificate must not outlive the cross-certificate in its chain.

    In the last month the cross-certificate is omitted, to avoid issuing very short-lived
    certificates.
    """
    broker = make_mesh("birch", policy={"leaf_lifetime": "15d"}).primary().broker
    install_cross_certificates(
        broker, cross_sign_with_external_root(broker, external_root), external_root
    )
    issued = issue_certificate(broker, create_and_commit_guest(broker, NewGuestParams("tv", (TV,))))
    assert bool(issued.cross) is is_sent
    assert (issued.not_after == find_earliest_not_after(external_root.certificate)) is is_sent


def test_guest_client_certificate_is_named_by_label_and_cannot_act_as_a_member(
    two_node_mesh: InProcessMesh,
) -> None:
    broker = two_node_mesh.primary().broker
    guest = create_and_commit_guest(broker, NewGuestParams("phone-anna", use="client"))
    issued = issue_certificate(broker, guest)
    leaf = x509.load_der_x509_certificate(issued.leaf)
    names = leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    assert [name.value for name in names] == ["phone-anna"]
    uses = list(leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    assert uses == [ExtendedKeyUsageOID.CLIENT_AUTH]
    with pytest.raises(NotAMemberError, match="phone-anna is a service or device"):
        broker.ask(
            Service.GATEWAY, WhoAmI(peer_from_certificate(issued, "phone-anna")), WhoAmIAnswer
        )
    assert broker.subsystems.node.unknown_peers == {}


def test_guest_and_member_names_must_not_collide(two_node_mesh: InProcessMesh) -> None:
    broker = two_node_mesh.primary().broker
    for spec, reason in (
        (NewGuestParams("birch", (TV,)), "is a host"),
        (NewGuestParams("tv", ("birch.home.internal",)), "belongs to the host birch"),
        (NewGuestParams("tv", ("ca.home.internal",)), "reserved for the CA"),
        (NewGuestParams("tv", ("tv.example.com",)), "policy"),
        (NewGuestParams("tv", ("*.home.internal",)), "policy"),
    ):
        with pytest.raises(NameNotAllowedError, match=reason):
            create_and_commit_guest(broker, spec)
    with pytest.raises(ConflictError, match="at least one DNS name"):
        create_and_commit_guest(broker, NewGuestParams("tv"))
    create_and_commit_guest(broker, NewGuestParams("tv", (TV,)))
    with pytest.raises(ConflictError, match="device tv already exists"):
        create_and_commit_guest(broker, NewGuestParams("tv", ("fax.home.arpa",)))
    with pytest.raises(NameNotAllowedError, match="belongs to the device tv"):
        create_and_commit_guest(broker, NewGuestParams("screen", (TV,)))
    for host, sans in (("tv", ()), ("oak", (TV,)), (TV, ())):
        with pytest.raises(NameNotAllowedError, match="belongs to the device tv"):
            broker.ask(Service.CONSOLE, CreateInvite("ab", host, sans, 60, "ann"), InviteView)


def test_guest_certificate_needs_an_active_guest_and_a_granted_or_validated_name(
    two_node_mesh: InProcessMesh,
) -> None:
    broker = two_node_mesh.primary().broker
    guest = create_and_commit_guest(
        broker, NewGuestParams("proxy", (TV,), below=("apps.home.arpa",))
    )
    assert list_names_needing_acme_challenge(guest, (TV, "web.apps.home.arpa")) == (
        "web.apps.home.arpa",
    )
    with pytest.raises(NameNotAllowedError, match="not granted to proxy"):
        issue_certificate(broker, guest, "fax.home.arpa")
    with pytest.raises(NameNotAllowedError, match="has not passed a challenge"):
        issue_certificate(broker, guest, "web.apps.home.arpa")
    issued = issue_certificate(broker, guest)
    broker.ask(Service.CONSOLE, RevokeGuest(guest.label, "sold", "ann"), Ack)
    revoked = broker.ledger.get_guest(guest.guest_id)
    assert revoked is not None
    with pytest.raises(RevokedError):
        issue_certificate(broker, revoked)
    assert int(issued.serial, 16) in _get_crl_serials(broker)


def test_revoking_one_guest_certificate_leaves_the_others_valid(
    two_node_mesh: InProcessMesh,
) -> None:
    broker = two_node_mesh.primary().broker
    guest = create_and_commit_guest(broker, NewGuestParams("proxy", (TV,)))
    first, second = issue_certificate(broker, guest), issue_certificate(broker, guest)
    broker.ask(Service.CONSOLE, RevokeGuest("proxy", "leaked", "ann", first.serial), Ack)
    assert int(first.serial, 16) in _get_crl_serials(broker)
    assert int(second.serial, 16) not in _get_crl_serials(broker)


def _get_crl_serials(broker: InProcessBroker) -> set[int]:
    trust = broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    return {one.serial_number for one in x509.load_der_x509_crl(trust.crl)}

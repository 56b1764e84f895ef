"""Helpers that manage certificates of guests (holders without a node) on an in-process broker."""

from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from broker.wire.authority.policy import PolicyPatch, PolicyView, SetPolicy
from broker.wire.certificates.guests import (
    ChangeGuestNames,
    GetGuest,
    GuestCertificateIssued,
    GuestView,
    IssueGuestCertificate,
)
from broker.wire.certificates.inventory import (
    CertificateListEntry,
    CertificateRevocation,
    CertificatesView,
    ListCertificates,
    RevokeCertificate,
)
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    GetCACertificatesAndCRLs,
    IssuedCertificateChain,
)
from broker.wire.hosts.roster import ChangeMemberSANs, MemberView
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr


def generate_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def sign(
    broker: InProcessBroker, label: str, *names: str, key: Any = None, token: str = ""
) -> IssuedCertificateChain:
    """Have the CA sign a CSR for the non-member `label`, and return the issued chain.

    The caller is an operator or, if `token` is given, an API token with only the invite scope.
    """
    csr = make_csr(label, key=key)
    request = IssueGuestCertificate(label, csr, names, None, 0, "csr", token or "ann", bool(token))
    return broker.ask(Service.CONSOLE, request, GuestCertificateIssued).issued


def get_guest(broker: InProcessBroker, label: str) -> GuestView:
    return broker.ask(Service.CONSOLE, GetGuest(label), GuestView)


def change_guest(broker: InProcessBroker, label: str, add: str = "", remove: str = "") -> None:
    request = ChangeGuestNames(label, tuple(add.split()), tuple(remove.split()), "ann")
    broker.ask(Service.CONSOLE, request, GuestView)


def change_member(broker: InProcessBroker, host: str, add: str = "", remove: str = "") -> None:
    request = ChangeMemberSANs(host, tuple(add.split()), tuple(remove.split()), "ann")
    broker.ask(Service.CONSOLE, request, MemberView)


def allow_wildcards(broker: InProcessBroker) -> None:
    broker.ask(Service.CONSOLE, SetPolicy(PolicyPatch(wildcards=True), "ann"), PolicyView)


def revoke(broker: InProcessBroker, serial: str, **options: Any) -> CertificateRevocation:
    request = RevokeCertificate(serial, "lost", "ann", **options)
    return broker.ask(Service.CONSOLE, request, CertificateRevocation)


def list_certificates(broker: InProcessBroker, **query: Any) -> list[CertificateListEntry]:
    view = broker.ask(Service.CONSOLE, ListCertificates(**query), CertificatesView)
    return list(view.certificates)


def is_on_crl(broker: InProcessBroker, serial: str) -> bool:
    trust = broker.ask(Service.GATEWAY, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    return int(serial, 16) in {entry.serial_number for entry in x509.load_der_x509_crl(trust.crl)}

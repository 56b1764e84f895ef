"""CRL test certificates: pre-revoked certificates that show which CRL a service has loaded."""

import pytest
from cryptography import x509

from broker.common.errors import CSRRejectedError, NotPrimaryError, RevokedError, ThrottledError
from broker.server.authority.signing.crl_test_certs import TEST_CERT_QUOTA
from broker.server.rules.pki.crl import is_serial_listed_in_crl
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.crl_helpers import request_crl_test_certificates
from tests.support.mesh.failover_helpers import MakeMesh, get_ca_certificates_and_crls
from tests.support.mesh.in_process_mesh import InProcessMesh


@pytest.fixture
def mesh(make_mesh: MakeMesh) -> InProcessMesh:
    """A mesh with primary atlas and members birch, cedar and pi."""
    mesh = make_mesh("birch", "cedar", "pi")
    mesh.run(2_000)
    return mesh


def revoke_member(mesh: InProcessMesh, host: str) -> None:
    """Revoke a member, which causes a new CRL to be issued."""
    mesh["atlas"].ask(Service.CONSOLE, RevokeMember(host, "lost", "ann"), RevocationAnswer)


def is_on_crl(crl: bytes, leaf: bytes) -> bool:
    """Return whether the CRL lists the certificate."""
    return is_serial_listed_in_crl(crl, x509.load_der_x509_certificate(leaf).serial_number)


def test_certificate_for_testing_crl_freshness_is_revoked_only_on_the_current_crl(
    mesh: InProcessMesh,
) -> None:
    before = get_ca_certificates_and_crls(mesh, "atlas").crl
    revoke_member(mesh, "pi")
    answer, shown = request_crl_test_certificates(mesh), get_ca_certificates_and_crls(mesh, "atlas")
    assert answer.crl_number == shown.crl_number
    assert (is_on_crl(shown.crl, answer.newest), is_on_crl(before, answer.newest)) == (True, False)
    assert (is_on_crl(shown.crl, answer.always), is_on_crl(before, answer.always)) == (True, True)


@pytest.mark.long
def test_crl_test_certificate_stays_on_later_crls_until_it_expires(mesh: InProcessMesh) -> None:
    """A revoked host could authenticate with a test certificate that was dropped early."""
    kept = request_crl_test_certificates(mesh, "cedar").newest
    revoke_member(mesh, "pi")
    get_ca_certificates_and_crls(mesh, "atlas")
    revoke_member(mesh, "cedar")
    assert is_on_crl(get_ca_certificates_and_crls(mesh, "atlas").crl, kept)
    ends = x509.load_der_x509_certificate(kept).not_valid_after_utc.timestamp()
    assert ends - mesh.clock.wall() <= 60
    mesh.clock.advance(61_000)
    mesh.run(6_000)
    revoke_member(mesh, "birch")
    assert not is_on_crl(get_ca_certificates_and_crls(mesh, "atlas").crl, kept), (
        "expired test certificates must be dropped from the CRL"
    )


def test_crl_test_certificates_require_primary_active_member_and_matching_name(
    mesh: InProcessMesh,
) -> None:
    with pytest.raises(CSRRejectedError):
        request_crl_test_certificates(mesh, "birch", of="cedar")
    with pytest.raises(NotPrimaryError):
        request_crl_test_certificates(mesh, "birch", at="cedar")
    revoke_member(mesh, "birch")
    with pytest.raises(RevokedError):
        request_crl_test_certificates(mesh, "birch")


def test_crl_test_certificate_requests_are_rate_limited_per_member(mesh: InProcessMesh) -> None:
    for _ in range(TEST_CERT_QUOTA.burst):
        request_crl_test_certificates(mesh)
    with pytest.raises(ThrottledError):
        request_crl_test_certificates(mesh)
    assert request_crl_test_certificates(mesh, "cedar").newest


@pytest.mark.long
def test_issuing_crl_test_certificates_adds_no_journal_entries(mesh: InProcessMesh) -> None:
    get_ca_certificates_and_crls(mesh, "atlas")
    head = mesh["atlas"].broker.ledger.head
    request_crl_test_certificates(mesh)
    assert mesh["atlas"].broker.ledger.head == head

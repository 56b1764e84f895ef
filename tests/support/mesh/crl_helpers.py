"""Revoke members and request the certificates that test a CRL."""

from broker.wire.hosts.renewal import CRLTestCertificatesReply, IssueCRLTestCertificates
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import (
    make_csr,
)
from tests.support.mesh.in_process_mesh import InProcessMesh


def revoke_member(mesh: InProcessMesh, host: str) -> None:
    """Revoke a member at the primary."""
    mesh.primary().ask(Service.CONSOLE, RevokeMember(host, "lost", "ann"), RevocationAnswer)


def request_crl_test_certificates(
    mesh: InProcessMesh, host: str = "birch", at: str = "atlas", of: str = ""
) -> CRLTestCertificatesReply:
    """Request the two pre-revoked test certificates as member `host` from the node named `at`.

    The CSR names the host `of`, which defaults to `host`.
    """
    request = IssueCRLTestCertificates(peer=mesh[host].peer, csr=make_csr(of or host))
    return mesh[at].receive(request, CRLTestCertificatesReply)

"""A peer call ends at its deadline, however slowly the peer responds."""

import ssl
from collections.abc import Iterator

import pytest

from broker.common.errors import PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import RekeyCSRReply, RekeyCSRRequestBody
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import PATIENCE_MS, PATIENCE_S
from tests.support.workers.fake_members import CSR, HUNG, MUTE, FakeMembers, MemberBehavior
from tests.support.workers.small_ca import DOMAIN, SmallCA
from tests.support.workers.worker_loop_helpers import install_certificate_and_membership
from workers.shared.certificates.key import make_key_and_csr
from workers.shared.peers.session import PeerSession
from workers.shared.peers.transport import create_pinned_root_tls_context

NAME = f"pi.{DOMAIN}"


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """The mesh's CA."""
    return SmallCA()


@pytest.fixture
def fake_members(ca: SmallCA) -> Iterator[FakeMembers]:
    """A server for the fake member `pi`."""
    key, csr = make_key_and_csr("pi")
    first = IssuedCertificateChain("1", ca.sign_csr(csr, "pi"), ca.issuing, ca.root, 0, 0, 0)  # type: ignore[arg-type]  # unused
    with FakeMembers(ca.root) as found:
        found.add_member("pi", NAME, key, first)
        yield found


@pytest.fixture
def mtls_session(paths: Paths, ca: SmallCA) -> Iterator[PeerSession]:
    """A peer session of this node."""
    with PeerSession(paths, install_certificate_and_membership(paths, ca)) as found:
        yield found


def request_csr_from_member(
    session: PeerSession, standin: FakeMembers, timeout_s: float
) -> RekeyCSRReply:
    """Request a CSR from `pi`."""
    endpoint = standin.endpoint("pi", NAME)
    return session.call(
        endpoint, "POST", CSR, RekeyCSRRequestBody(1), RekeyCSRReply, timeout_s=timeout_s
    )


@pytest.mark.parametrize(
    "manner",
    [MemberBehavior(drip="head"), MemberBehavior(drip="body"), HUNG, MUTE],
    ids=["slow headers", "slow body", "no response", "no TLS handshake"],
)
@pytest.mark.long
def test_call_to_slow_or_silent_peer_fails_at_deadline(
    mtls_session: PeerSession, fake_members: FakeMembers, manner: MemberBehavior
) -> None:
    """A socket timeout applies to each read, so a slow peer could otherwise block forever."""
    assert request_csr_from_member(mtls_session, fake_members, 5).csr
    fake_members.manner = lambda _: manner
    with pytest.raises(PeerUnreachableError, match=r"in time|did not answer"):
        request_csr_from_member(mtls_session, fake_members, 0.6)


@pytest.mark.long
def test_each_request_on_reused_connection_gets_its_own_deadline(
    mtls_session: PeerSession, fake_members: FakeMembers
) -> None:
    with install_fake_clock() as clock:
        for _ in range(4):
            assert request_csr_from_member(mtls_session, fake_members, PATIENCE_S).csr
            clock.advance(2 * PATIENCE_MS)
    assert fake_members.members["pi"].asked == 4


def test_pinned_context_uses_deadline_aware_socket_class(ca: SmallCA) -> None:
    context = create_pinned_root_tls_context(ca.root)
    assert context.sslsocket_class is not ssl.SSLSocket

"""Tests that peer sessions share one TLS context and always present the live certificate."""

from collections.abc import Iterator

import pytest
from cryptography import x509

from broker.common.errors import NotAMemberError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.wire.base import Ack
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.workers.fake_node import FakeNode
from tests.support.workers.small_ca import SmallCA
from tests.support.workers.worker_loop_helpers import (
    install_certificate_and_membership,
    write_membership_file,
)
from workers.shared.certificates.store import CertificateStore
from workers.shared.peers.session import PeerSession
from workers.shared.peers.session_factory import SessionFactory, make_peer_session_factory
from workers.shared.peers.transport import create_pinned_root_tls_context


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def fake_peer(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake peer that requires mutual TLS."""
    with FakeNode(ca, {("GET", "/x"): lambda _: Ack()}, mutual=True) as found:
        yield found


def call_and_get_client_cert_serial(session: PeerSession, node: FakeNode) -> str:
    """Call `node` and return the serial of the client certificate that it received."""
    session.call(node.endpoint(), "GET", "/x", None, Ack)
    certificate = node.received[-1].peer
    assert certificate is not None
    return format(x509.load_der_x509_certificate(certificate).serial_number, "x")


def test_open_sessions_present_the_new_certificate_after_renewal(
    paths: Paths, ca: SmallCA, fake_peer: FakeNode
) -> None:
    membership, open_peers = (
        install_certificate_and_membership(paths, ca),
        make_peer_session_factory(5),
    )
    store = CertificateStore(paths.certificates, membership.host)
    with open_peers(paths, membership) as first, open_peers(paths, membership) as second:
        before = {
            call_and_get_client_cert_serial(first, fake_peer),
            call_and_get_client_cert_serial(second, fake_peer),
        }
        store.install(ca.sign_csr(store.prepare_csr(), membership.host), ca.issuing, ca.root)
        after = {
            call_and_get_client_cert_serial(first, fake_peer),
            call_and_get_client_cert_serial(second, fake_peer),
        }
        live = store.load_live_certificate()
    assert live is not None
    assert (len(before), after) == (1, {live.serial})
    assert before != after


def test_sessions_share_one_tls_context(
    paths: Paths, ca: SmallCA, fake_peer: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Creating a TLS context costs as much as a call, and the CA opens a session per renewal."""
    made = []

    def record_tls_context_creation(*roots: bytes) -> object:
        made.append(roots)
        return create_pinned_root_tls_context(*roots)

    monkeypatch.setattr(
        "workers.shared.peers.session.create_pinned_root_tls_context", record_tls_context_creation
    )
    membership, open_peers = (
        install_certificate_and_membership(paths, ca),
        make_peer_session_factory(5),
    )
    for _ in range(5):
        with open_peers(paths, membership) as session:
            call_and_get_client_cert_serial(session, fake_peer)
    assert len(made) == 1


def test_session_for_another_mesh_does_not_trust_the_old_root(
    paths: Paths, ca: SmallCA, fake_peer: FakeNode
) -> None:
    open_peers: SessionFactory = make_peer_session_factory(5)
    with open_peers(paths, install_certificate_and_membership(paths, ca)) as session:
        assert call_and_get_client_cert_serial(session, fake_peer)
    other = SmallCA("other")
    moved = write_membership_file(paths, pin=other.pin, root_pem=other.root_pem)
    with (
        open_peers(paths, moved) as session,
        pytest.raises(PeerUnreachableError, check=has_reason(Reason.PEER_IDENTITY_MISMATCH)),
    ):
        call_and_get_client_cert_serial(session, fake_peer)


def test_session_raises_without_certificate_and_works_once_one_is_installed(
    paths: Paths, ca: SmallCA, fake_peer: FakeNode
) -> None:
    membership, open_peers = (
        write_membership_file(paths, pin=ca.pin, root_pem=ca.root_pem),
        make_peer_session_factory(5),
    )
    with open_peers(paths, membership) as session:
        with pytest.raises(NotAMemberError, match="no usable certificate"):
            call_and_get_client_cert_serial(session, fake_peer)
        install_certificate_and_membership(paths, ca)
        assert call_and_get_client_cert_serial(session, fake_peer)

"""Tests that the previous owner of a reassigned host name is not accepted as the new one."""

import ssl
from collections.abc import Iterator

import pytest
from cryptography import x509

from broker.common.errors import PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.wire.base import Ack
from broker.wire.reasons import Reason
from tests.support.errors import has_reason
from tests.support.workers.fake_node import FakeNode
from tests.support.workers.small_ca import SmallCA, derive_member_id
from tests.support.workers.worker_loop_helpers import install_certificate_and_membership
from workers.shared.peers.session import PeerSession
from workers.shared.peers.session_factory import make_peer_session_factory


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    """A CA that issues certificates for `nas` to the name's previous owner."""
    return SmallCA(owners={"nas": "the first nas"})


@pytest.fixture
def previous_hostname_owner(ca: SmallCA) -> Iterator[FakeNode]:
    """The name's previous owner, which still has its certificate."""
    with FakeNode(ca, {("GET", "/x"): lambda _: Ack()}, host="nas", mutual=True) as found:
        yield found


def send_sample_request_to_node(session: PeerSession, node: FakeNode) -> Ack:
    """Send a request to the node's endpoint."""
    return session.call(node.endpoint(), "GET", "/x", None, Ack)


def write_crl_revoking_node(paths: Paths, ca: SmallCA, node: FakeNode) -> None:
    """Write a CRL that revokes the node's certificate."""
    shown = x509.load_pem_x509_certificate(
        ssl.get_server_certificate(("127.0.0.1", node.port)).encode()
    )
    paths.trust.mkdir(exist_ok=True)
    (paths.trust / "crl.pem").write_bytes(ca.make_crl_revoking_serial(shown.serial_number))


def test_no_request_is_sent_to_a_server_with_a_revoked_certificate(
    paths: Paths, ca: SmallCA, previous_hostname_owner: FakeNode
) -> None:
    membership = install_certificate_and_membership(paths, ca)
    write_crl_revoking_node(paths, ca, previous_hostname_owner)
    with (
        make_peer_session_factory(5)(paths, membership) as session,
        pytest.raises(PeerUnreachableError, check=has_reason(Reason.PEER_IDENTITY_MISMATCH)),
    ):
        send_sample_request_to_node(session, previous_hostname_owner)
    assert previous_hostname_owner.received == []


def test_open_connection_is_not_reused_after_the_server_is_revoked(
    paths: Paths, ca: SmallCA, previous_hostname_owner: FakeNode
) -> None:
    with make_peer_session_factory(5)(
        paths, install_certificate_and_membership(paths, ca)
    ) as session:
        assert send_sample_request_to_node(session, previous_hostname_owner) == Ack()
        write_crl_revoking_node(paths, ca, previous_hostname_owner)
        with pytest.raises(PeerUnreachableError, check=has_reason(Reason.PEER_IDENTITY_MISMATCH)):
            send_sample_request_to_node(session, previous_hostname_owner)
    assert len(previous_hostname_owner.received) == 1


def test_session_for_a_member_id_rejects_another_member_with_the_same_name(
    paths: Paths, ca: SmallCA, previous_hostname_owner: FakeNode
) -> None:
    membership, open_peers = (
        install_certificate_and_membership(paths, ca),
        make_peer_session_factory(5),
    )
    with (
        open_peers(paths, membership, derive_member_id("nas")) as session,
        pytest.raises(PeerUnreachableError, check=has_reason(Reason.PEER_IDENTITY_MISMATCH)),
    ):
        send_sample_request_to_node(session, previous_hostname_owner)
    assert previous_hostname_owner.received == []
    with open_peers(paths, membership, derive_member_id("the first nas")) as session:
        assert send_sample_request_to_node(session, previous_hostname_owner) == Ack()

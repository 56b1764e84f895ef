"""Tests for how workers trust two roots at once during a CA rollover."""

import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker.common.errors import CSRRejectedError, NoMeshError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack, Reply, Request
from broker.wire.cluster.replication import GetRosterSyncPlan, RosterSyncPlan
from broker.wire.hosts.roster import InstallTrustBundle, SignedTrustBundle, TrustBundleInstalled
from broker.wire.ids import Service
from broker.wire.node import GetNode, Membership, NodeEndpoint
from tests.support.polling import PATIENCE_S
from tests.support.stub_broker import StubBroker
from tests.support.workers import tls_server_test_ca
from tests.support.workers.fake_node import FakeNode
from tests.support.workers.small_ca import SmallCA, certificate_der_to_pem
from tests.support.workers.worker_loop_helpers import (
    install_certificate_and_membership,
    make_enrolled_node_view,
    open_peer_session,
    open_worker_context,
)
from workers.gateway.tls import build_tls_contexts
from workers.roster_sync.loop import RosterSyncLoop
from workers.shared.certificates.root import load_trusted_roots
from workers.shared.certificates.store import CertificateStore
from workers.shared.httpserver.tls import load_tls_material
from workers.shared.peers import transport
from workers.shared.peers.session import PeerSession

BUNDLE = msgspec.msgpack.encode(SignedTrustBundle(body=b"body", issuing=b"der", signature=b"sig"))
WHOAMI = ("GET", "/v1/whoami")


@pytest.fixture(scope="module")
def old_ca() -> SmallCA:
    """The CA that is being replaced."""
    return SmallCA("old")


@pytest.fixture(scope="module")
def new_ca() -> SmallCA:
    """The replacement CA."""
    return SmallCA("new")


def enroll_trusting_both_roots(paths: Paths, old: SmallCA, new: SmallCA) -> Membership:
    """Enroll this node with the old CA and make it trust both roots."""
    membership = msgspec.structs.replace(
        install_certificate_and_membership(paths, old), other_roots=(new.root_pem,)
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))
    return membership


def install_and_read_chain(store: CertificateStore, ca: SmallCA, *roots: bytes) -> str:
    """Install a certificate from `ca` and return the contents of the chain file."""
    store.install(ca.sign_csr(store.prepare_csr(), store.host), ca.issuing, *roots)
    live = store.load_live_certificate()
    assert live is not None
    return live.chain.read_text()


def test_chain_file_has_both_roots_with_the_issuing_root_first(
    tmp_path: Path, old_ca: SmallCA, new_ca: SmallCA
) -> None:
    store = CertificateStore(tmp_path / "certs", "nas")
    before = install_and_read_chain(store, old_ca, old_ca.root, new_ca.root)
    assert (
        before
        == (
            certificate_der_to_pem(old_ca.issuing)
            + certificate_der_to_pem(old_ca.root)
            + certificate_der_to_pem(new_ca.root)
        ).decode()
    )
    after = install_and_read_chain(store, new_ca, old_ca.root, new_ca.root)
    assert (
        after
        == (
            certificate_der_to_pem(new_ca.issuing)
            + certificate_der_to_pem(new_ca.root)
            + certificate_der_to_pem(old_ca.root)
        ).decode()
    )


def test_trusted_pins_lists_the_roots_in_the_chain_file(
    tmp_path: Path, old_ca: SmallCA, new_ca: SmallCA
) -> None:
    store = CertificateStore(tmp_path / "certs", "nas")
    install_and_read_chain(store, new_ca, old_ca.root, new_ca.root)
    live = store.load_live_certificate()
    assert live is not None
    assert live.trusted_root_fingerprints() == (new_ca.pin, old_ca.pin)
    live.chain.write_text("rubbish")
    assert live.trusted_root_fingerprints() == ()


def test_certificate_that_chains_to_neither_root_is_not_installed(
    tmp_path: Path, old_ca: SmallCA, new_ca: SmallCA
) -> None:
    store = CertificateStore(tmp_path / "certs", "nas")
    foreign_ca = SmallCA("stranger")
    with pytest.raises(CSRRejectedError, match="does not chain"):
        install_and_read_chain(store, foreign_ca, old_ca.root, new_ca.root)


def test_session_trusts_the_new_root_only_if_the_membership_lists_it(
    paths: Paths, old_ca: SmallCA, new_ca: SmallCA
) -> None:
    both = enroll_trusting_both_roots(paths, old_ca, new_ca)
    only_old = msgspec.structs.replace(both, other_roots=())
    with FakeNode(new_ca, {WHOAMI: lambda _: Ack()}) as switched:
        with PeerSession(paths, both, timeout_s=PATIENCE_S) as session:
            assert session.call(switched.endpoint(), "GET", WHOAMI[1], None, Ack) == Ack()
        with (
            PeerSession(paths, only_old, timeout_s=PATIENCE_S) as session,
            pytest.raises(PeerUnreachableError, match=transport.IDENTITY_MISMATCH),
        ):
            session.call(switched.endpoint(), "GET", WHOAMI[1], None, Ack)


def test_pinned_context_trusts_only_the_given_roots(old_ca: SmallCA, new_ca: SmallCA) -> None:
    counts = [
        transport.create_pinned_root_tls_context(*roots).cert_store_stats()["x509_ca"]
        for roots in ((old_ca.root,), (old_ca.root, new_ca.root))
    ]
    assert counts == [1, 2]


def test_trusted_roots_rejects_a_wrong_pin_or_a_damaged_extra_root(
    paths: Paths, old_ca: SmallCA, new_ca: SmallCA
) -> None:
    both = enroll_trusting_both_roots(paths, old_ca, new_ca)
    assert load_trusted_roots(both) == (old_ca.root, new_ca.root)
    with pytest.raises(NoMeshError, match="pinned"):
        load_trusted_roots(msgspec.structs.replace(both, pin=new_ca.pin))
    with pytest.raises(NoMeshError, match="damaged"):
        load_trusted_roots(msgspec.structs.replace(both, other_roots=("rubbish",)))


def test_mutual_tls_port_accepts_clients_of_the_new_ca_once_its_root_is_added(
    paths: Paths, tmp_path: Path
) -> None:
    one, two = tls_server_test_ca.TLSServerTestCA("one"), tls_server_test_ca.TLSServerTestCA("two")
    tls_server_test_ca.install_live_certificate(paths, one.issue_leaf())
    tls_server_test_ca.write_membership_file(paths, one.root_pem)
    before = load_tls_material(paths)
    membership = msgspec.json.decode(paths.membership.read_bytes(), type=Membership)
    both = msgspec.structs.replace(membership, other_roots=(two.root_pem,))
    paths.membership.write_bytes(msgspec.json.encode(both))
    after = load_tls_material(paths)
    assert after != before
    assert does_tls_handshake_succeed(
        build_tls_contexts(after).mesh, one.make_client_tls_context(tmp_path, two.issue_leaf())
    )
    assert not does_tls_handshake_succeed(
        build_tls_contexts(before).mesh, one.make_client_tls_context(tmp_path, two.issue_leaf())
    )


def does_tls_handshake_succeed(server: ssl.SSLContext, client: ssl.SSLContext) -> bool:
    """Run a TLS handshake in memory and return whether both sides accepted it."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    one = client.wrap_bio(back, there, server_hostname=tls_server_test_ca.SERVER_NAME)
    two = server.wrap_bio(there, back, server_side=True)
    for _ in range(4):
        for side in (one, two):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError:
                return False
    return True


@pytest.fixture
def mesh_and_enrollment_servers(new_ca: SmallCA) -> Iterator[tuple[FakeNode, FakeNode]]:
    """The fake mesh and enrollment servers of a primary that has switched to the new CA."""
    bundle = {("GET", "/v1/bundle"): lambda _: BUNDLE}
    handover = {("GET", "/v1/handover"): lambda _: BUNDLE}
    with (
        FakeNode(new_ca, bundle, host="node-a", mutual=True) as mesh,
        FakeNode(new_ca, handover, host="node-a") as enroll,
    ):
        yield mesh, enroll


def make_endpoint_for_both_servers(servers: tuple[FakeNode, FakeNode]) -> NodeEndpoint:
    """Return one endpoint with the ports of both servers."""
    mesh, enroll = servers
    return msgspec.structs.replace(mesh.endpoint(), enroll_port=enroll.port)


def test_node_that_missed_the_rollover_fetches_the_bundle_signed_by_the_old_ca(
    paths: Paths,
    settings: Settings,
    old_ca: SmallCA,
    mesh_and_enrollment_servers: tuple[FakeNode, FakeNode],
) -> None:
    """The node cannot verify the new primary, but can verify the old CA's signature."""
    install_certificate_and_membership(paths, old_ca)
    answers: dict[type[Request], Callable[[Any], Reply | None]] = {
        GetNode: lambda _: make_enrolled_node_view(),
        GetRosterSyncPlan: lambda _: RosterSyncPlan(
            errand="bundle", source=make_endpoint_for_both_servers(mesh_and_enrollment_servers)
        ),
        InstallTrustBundle: lambda _: TrustBundleInstalled(bundle_sequence=8, term=3, changed=True),
    }
    loop = RosterSyncLoop(settings, open_peer_session)
    with (
        StubBroker(paths, answers) as broker,
        open_worker_context(paths, settings, Service.ROSTER_SYNC) as context,
    ):
        loop.run_iteration(context)
        assert broker.received_requests(InstallTrustBundle) == [
            InstallTrustBundle(bundle=BUNDLE, source="node-a")
        ]
    assert [
        visit.path for visit in mesh_and_enrollment_servers[1].received if "handover" in visit.path
    ]
    assert not mesh_and_enrollment_servers[0].requests_for_path("/v1/bundle")


def test_unverifiable_primary_with_no_bundle_from_the_old_ca_is_an_identity_mismatch(
    paths: Paths,
    settings: Settings,
    old_ca: SmallCA,
    mesh_and_enrollment_servers: tuple[FakeNode, FakeNode],
) -> None:
    install_certificate_and_membership(paths, old_ca)
    mesh_and_enrollment_servers[1].table["GET", "/v1/handover"] = lambda _: b""
    answers: dict[type[Request], Callable[[Any], Reply | None]] = {
        GetNode: lambda _: make_enrolled_node_view(),
        GetRosterSyncPlan: lambda _: RosterSyncPlan(
            errand="bundle", source=make_endpoint_for_both_servers(mesh_and_enrollment_servers)
        ),
    }
    loop = RosterSyncLoop(settings, open_peer_session)
    with (
        StubBroker(paths, answers) as broker,
        open_worker_context(paths, settings, Service.ROSTER_SYNC) as context,
    ):
        outcome = loop.run_iteration(context)
        assert broker.received_requests(InstallTrustBundle) == []
    assert transport.IDENTITY_MISMATCH in outcome.error

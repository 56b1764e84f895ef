"""Tests for leaving the mesh."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from broker.common.errors import (
    ConflictError,
    NoMeshError,
    NotPrimaryError,
    PeerUnreachableError,
    RevokedError,
)
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack
from broker.wire.hosts.roster import LeaveMesh, WhoAmI
from broker.wire.ids import Service
from broker.wire.node import Membership, NodeEndpoint
from tests.support.stub_broker import StubBroker
from tests.support.workers.fake_node import FakeNode, RecordedRequest
from tests.support.workers.gateway_harness import GatewayHarness, active_member_whoami_reply
from tests.support.workers.server_harness import (
    EventLoopThread,
    is_tls_client_rejected,
    open_https_client,
)
from tests.support.workers.small_ca import DOMAIN, SmallCA
from workers.enroll.leaving import LeaveAttempt
from workers.shared.certificates.store import CertificateStore

LEAVE = ("POST", "/v1/leave")


@pytest.fixture(scope="module")
def ca() -> SmallCA:
    return SmallCA()


@pytest.fixture
def fake_primary(ca: SmallCA) -> Iterator[FakeNode]:
    """A fake mTLS server for the primary."""
    with FakeNode(ca, {LEAVE: lambda _: Ack()}, mutual=True) as node:
        yield node


def install_certificate_and_membership(paths: Paths, ca: SmallCA, primary: NodeEndpoint) -> None:
    """Give this node a certificate and a membership."""
    store = CertificateStore(paths.certificates, "nas")
    store.install(ca.sign_csr(store.prepare_csr(), "nas"), ca.issuing, ca.root)
    membership = Membership(
        mesh_id="01",
        mesh_name="test",
        pin=ca.pin,
        root_pem=ca.root_pem,
        host="nas",
        member_id="ab",
        server_name=f"nas.{DOMAIN}",
        primary=primary,
    )
    paths.membership.write_bytes(msgspec.json.encode(membership))


def leave_mesh_and_get_output(
    paths: Paths, primary: NodeEndpoint | None = None
) -> list[dict[str, Any]]:
    """Leave the mesh and return the output records."""
    output: list[dict[str, Any]] = []
    assert LeaveAttempt(paths, output.append).run(primary) == 0
    return output


def make_unreachable_endpoint() -> NodeEndpoint:
    """Return the endpoint of a primary whose ports are closed."""
    return NodeEndpoint("atlas", ("127.0.0.1",), 9, 9, f"atlas.{DOMAIN}")


def test_leave_calls_the_primary_with_the_client_certificate(
    paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    install_certificate_and_membership(paths, ca, fake_primary.endpoint())
    assert leave_mesh_and_get_output(paths) == [{"kind": "left", "host": "nas", "mesh": "test"}]
    (seen,) = fake_primary.requests_for_path("/v1/leave")
    assert seen.peer is not None
    assert seen.body == b""
    assert paths.membership.exists()


def test_leave_prefers_the_given_primary_over_the_one_in_the_membership_file(
    paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    install_certificate_and_membership(paths, ca, make_unreachable_endpoint())
    assert leave_mesh_and_get_output(paths, fake_primary.endpoint())[0]["kind"] == "left"


def test_leave_follows_a_redirect_from_a_standby_to_the_primary(
    paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:

    def raise_not_primary(_visit: RecordedRequest) -> Ack:
        raise NotPrimaryError("ask atlas")

    with FakeNode(
        ca, {LEAVE: raise_not_primary}, host="birch", mutual=True, primary=fake_primary.endpoint()
    ) as birch:
        install_certificate_and_membership(paths, ca, birch.endpoint())
        leave_mesh_and_get_output(paths)
    assert len(fake_primary.requests_for_path("/v1/leave")) == 1


def test_leave_succeeds_if_the_node_is_already_revoked(
    paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:
    """An earlier attempt to leave may have revoked the node, with its response then lost."""

    def raise_revoked(_visit: RecordedRequest) -> Ack:
        raise RevokedError("nas was revoked")

    fake_primary.table[LEAVE] = raise_revoked
    install_certificate_and_membership(paths, ca, fake_primary.endpoint())
    assert "already" in leave_mesh_and_get_output(paths)[0]["note"]


def test_leave_raises_different_errors_for_rejection_and_unreachable_primary(
    paths: Paths, ca: SmallCA, fake_primary: FakeNode
) -> None:

    def raise_node_is_standby(_visit: RecordedRequest) -> Ack:
        raise ConflictError("nas is a standby", hint="certmesh standby remove nas")

    fake_primary.table[LEAVE] = raise_node_is_standby
    install_certificate_and_membership(paths, ca, fake_primary.endpoint())
    with pytest.raises(ConflictError):
        leave_mesh_and_get_output(paths)
    with pytest.raises(PeerUnreachableError):
        leave_mesh_and_get_output(paths, make_unreachable_endpoint())


def test_leave_without_membership_raises_no_mesh(paths: Paths) -> None:
    with pytest.raises(NoMeshError):
        leave_mesh_and_get_output(paths)


def test_leave_route_identifies_the_member_by_its_client_certificate(
    paths: Paths, settings: Settings
) -> None:
    with (
        StubBroker(
            paths, {WhoAmI: active_member_whoami_reply, LeaveMesh: lambda _: Ack()}
        ) as broker,
        EventLoopThread(paths, Service.GATEWAY) as house,
    ):
        harness = GatewayHarness(paths, settings, house, broker)
        harness.open()
        pair = harness.ca.issue_leaf("nas")
        with open_https_client(harness.mesh_port, harness.make_member_tls_context(pair)) as client:
            assert client.ask("POST", "/v1/leave").status == 200
        (asked,) = broker.received_requests(LeaveMesh)
        assert (asked.peer.host, asked.peer.fingerprint) == ("nas", pair.fingerprint)
        assert is_tls_client_rejected(harness.mesh_port, harness.make_anonymous_tls_context())

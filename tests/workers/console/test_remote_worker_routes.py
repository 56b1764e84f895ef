"""Tests for the gateway and console routes that serve remote workers."""

import base64
from collections.abc import Iterator

import pytest

from broker.common.errors import ForbiddenError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.cluster.signed_statements import SignedRenewalAuthorization
from broker.wire.hosts.renewal import (
    CertificateInstallReply,
    RekeyCSRReply,
    StartCertificateInstall,
    StartRekey,
)
from broker.wire.hosts.roster import WhoAmI
from broker.wire.ids import Service
from broker.wire.processes.remote_workers import (
    AuthorizeRemoteWorker,
    ListRemoteWorkers,
    RegisterRemoteWorkerKey,
    RemoteWorkerConnectionInfo,
    RemoteWorkersView,
    RemoteWorkerView,
    RevokeRemoteWorker,
)
from tests.support.stub_broker import StubBroker
from tests.support.workers.gateway_harness import LIMITS, GatewayHarness, active_member_whoami_reply
from tests.support.workers.server_harness import (
    EventLoopThread,
    is_tls_client_rejected,
    open_https_client,
    open_unix_socket_http_client,
)
from workers.console.service import ConsoleService

KEY, SERVER = "aa" * 32, "bb" * 32
MANDATE = SignedRenewalAuthorization(b"a mandate", b"signed")
GRANT = RemoteWorkerView("c1", "nas", "a1", "enrolled", "", UnixSeconds(1), "ann")


@pytest.fixture
def gateway_harness(paths: Paths, settings: Settings) -> Iterator[GatewayHarness]:
    """A gateway with both listeners open."""
    with (
        StubBroker(paths, {WhoAmI: active_member_whoami_reply}) as broker,
        EventLoopThread(paths, Service.GATEWAY) as house,
    ):
        harness = GatewayHarness(paths, settings, house, broker)
        harness.open()
        yield harness


def test_worker_key_registration_requires_mtls_and_a_valid_key(
    gateway_harness: GatewayHarness,
) -> None:
    gateway_harness.broker.answers[RegisterRemoteWorkerKey] = lambda _: RemoteWorkerConnectionInfo(
        7644, SERVER, "c1"
    )
    assert is_tls_client_rejected(
        gateway_harness.mesh_port, gateway_harness.make_anonymous_tls_context()
    )
    with open_https_client(
        gateway_harness.mesh_port,
        gateway_harness.make_member_tls_context(gateway_harness.ca.issue_leaf("nas")),
    ) as client:
        response = client.ask("POST", "/v1/worker", {"public_key": KEY, "host": "atlas"})
        assert (response.status, response.json["port"], response.json["server_key"]) == (
            200,
            7644,
            SERVER,
        )
        for bad in ("", KEY[:-1], KEY.upper(), KEY + "\n", "g" * 64):
            assert client.ask("POST", "/v1/worker", {"public_key": bad}).status == 400
    (request,) = gateway_harness.broker.received_requests(RegisterRemoteWorkerKey)
    assert (request.peer.host, request.public_key) == ("nas", KEY)
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        assert client.ask("POST", "/v1/worker", {"public_key": KEY}).status == 404


def test_unauthorized_worker_gets_403_with_the_enroll_command(
    gateway_harness: GatewayHarness,
) -> None:

    def raise_forbidden(_: RegisterRemoteWorkerKey) -> RemoteWorkerConnectionInfo:
        raise ForbiddenError("nobody let it in", hint="certmesh worker enroll nas")

    gateway_harness.broker.answers[RegisterRemoteWorkerKey] = raise_forbidden
    with open_https_client(
        gateway_harness.mesh_port,
        gateway_harness.make_member_tls_context(gateway_harness.ca.issue_leaf("nas")),
    ) as client:
        response = client.ask("POST", "/v1/worker", {"public_key": KEY})
    assert (response.status, response.json["code"]) == (403, "forbidden")
    assert response.json["hint"] == "certmesh worker enroll nas"


def test_renewal_routes_pass_the_renewal_delegation_to_the_broker_unchanged(
    gateway_harness: GatewayHarness,
) -> None:
    gateway_harness.broker.answers[StartRekey] = lambda _: RekeyCSRReply(b"csr")
    gateway_harness.broker.answers[StartCertificateInstall] = lambda _: CertificateInstallReply(
        "1f", "served", ""
    )
    encode = base64.b64encode
    mandate = {"body": encode(b"a mandate").decode(), "signature": encode(b"signed").decode()}
    pair = {"leaf": encode(b"leaf").decode(), "issuing": encode(b"issuing").decode()}
    with open_https_client(
        gateway_harness.mesh_port,
        gateway_harness.make_member_tls_context(gateway_harness.ca.issue_leaf("nas")),
    ) as client:
        for more in ({}, {"mandate": mandate}):
            assert client.ask("POST", "/v1/renewal/csr", {"term": 3, **more}).status == 200
            body = {"term": 3, **pair, **more}
            assert client.ask("POST", "/v1/renewal/install", body).status == 200
    assert [call.mandate for call in gateway_harness.broker.received_requests(StartRekey)] == [
        None,
        MANDATE,
    ]
    assert [
        call.mandate for call in gateway_harness.broker.received_requests(StartCertificateInstall)
    ] == [
        None,
        MANDATE,
    ]


def test_console_enrolls_revokes_and_lists_remote_workers(paths: Paths, settings: Settings) -> None:
    with StubBroker(paths) as broker, EventLoopThread(paths, Service.CONSOLE) as house:
        broker.answers[AuthorizeRemoteWorker] = broker.answers[RevokeRemoteWorker] = lambda _: GRANT
        broker.answers[ListRemoteWorkers] = lambda _: RemoteWorkersView((GRANT,))
        house.open_or_reload_listeners(
            house.create_listeners(lambda asker: ConsoleService(settings, paths, asker, LIMITS))
        )
        with open_unix_socket_http_client(paths.api_socket) as client:
            body = {"host": "nas", "operator": "mallory"}
            assert client.ask("POST", "/v1/remote-workers", body).json["grant_id"] == "c1"
            dry = {"dry_run": True}
            assert client.ask("POST", "/v1/remote-workers/nas/revoke", dry).status == 200
            assert client.ask("GET", "/v1/remote-workers").json["workers"][0]["host"] == "nas"
        (enrolled,), (revoked,) = (
            broker.received_requests(AuthorizeRemoteWorker),
            broker.received_requests(RevokeRemoteWorker),
        )
    assert (enrolled.host, enrolled.dry_run, "mallory" in enrolled.operator) == (
        "nas",
        False,
        False,
    )
    assert (revoked.host, revoked.dry_run) == ("nas", True)

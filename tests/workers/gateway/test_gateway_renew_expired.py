"""Tests for `POST /v1/renew-expired` on the enrollment port, over real TLS."""

import base64
from collections.abc import Iterator
from typing import Any

import pytest

from broker.common.errors import CALockedError, CertificateExpiredError, NotPrimaryError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.hosts.renewal import RenewalAnswer, RenewExpiredCertificate
from broker.wire.hosts.roster import WhoAmI
from broker.wire.ids import Service
from broker.wire.node import GetNode, MeshView
from tests.support.polling import PATIENCE_MS
from tests.support.stub_broker import StubBroker, make_unenrolled_node_view
from tests.support.workers.gateway_harness import GatewayHarness, active_member_whoami_reply
from tests.support.workers.server_harness import EventLoopThread, open_https_client
from tests.support.workers.tls_server_test_ca import ENDPOINT

PATH = "/v1/renew-expired"
BODY = {
    name: base64.b64encode(octets).decode()
    for name, octets in {"leaf": b"old", "csr": b"request", "signature": b"signed"}.items()
}
ISSUED = IssuedCertificateChain("ab", b"new", b"issuing", b"root", 0, 9, 5)  # type: ignore[arg-type]  # plain integers as timestamps


@pytest.fixture
def gateway_harness(paths: Paths, settings: Settings) -> Iterator[GatewayHarness]:
    """An open gateway whose stub broker renews every certificate."""
    answers: dict[Any, Any] = {
        WhoAmI: active_member_whoami_reply,
        RenewExpiredCertificate: lambda _: RenewalAnswer(ISSUED),
    }
    with StubBroker(paths, answers) as broker, EventLoopThread(paths, Service.GATEWAY) as house:
        harness = GatewayHarness(paths, settings, house, broker)
        harness.open()
        yield harness


def test_renew_expired_needs_no_client_certificate_and_uses_the_tcp_source_address(
    gateway_harness: GatewayHarness,
) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("POST", PATH, BODY | {"source": "10.0.0.1"})
    assert (response.status, response.json["issued"]["serial"]) == (200, "ab")
    (asked,) = gateway_harness.broker.received_requests(RenewExpiredCertificate)
    assert asked == RenewExpiredCertificate(b"old", b"request", b"signed", source="127.0.0.1")


def test_renew_expired_is_not_served_on_the_mesh_port(gateway_harness: GatewayHarness) -> None:
    with open_https_client(
        gateway_harness.mesh_port,
        gateway_harness.make_member_tls_context(gateway_harness.ca.issue_leaf("nas")),
    ) as client:
        assert client.ask("POST", PATH, BODY).status == 404
    assert not gateway_harness.broker.received_requests(RenewExpiredCertificate)


def test_renew_expired_errors_include_primary_code_and_hint(
    gateway_harness: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.shared.httpserver.dispatch.PRIMARY_TIMEOUT_MS", PATIENCE_MS)
    mesh = MeshView(
        mesh_id="aa", name="lab", domain="lab.internal", pin="bb", term=1, primary=ENDPOINT
    )
    gateway_harness.broker.answers[GetNode] = lambda _: make_unenrolled_node_view(
        role="member", mesh=mesh
    )
    errors = [
        NotPrimaryError("this node is a member"),
        CALockedError("the CA key is locked", hint="certmesh ca unlock"),
        CertificateExpiredError("expired long ago", hint="certmesh invite create nas --rejoin"),
    ]
    responses = []
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        for error in errors:
            gateway_harness.broker.answers[RenewExpiredCertificate] = make_raising_handler(error)
            responses.append(client.ask("POST", PATH, BODY))
    assert [answer.status for answer in responses] == [503, 503, 403]
    assert responses[0].json["primary"]["server_name"] == ENDPOINT.server_name
    assert responses[1].json["code"] == "ca_locked"
    assert responses[2].json["code"] == "certificate_expired"
    assert "--rejoin" in responses[2].json["hint"]


def make_raising_handler(error: Exception) -> Any:
    """Return a stub handler that raises `error`."""

    def raise_given_error(_: RenewExpiredCertificate) -> None:
        raise error

    return raise_given_error


@pytest.mark.parametrize(
    "body",
    [
        {},
        BODY | {"signature": base64.b64encode(b"x" * 129).decode()},
        BODY | {"leaf": "not base64"},
        [],
    ],
)
def test_malformed_renew_expired_body_gets_400_without_calling_the_broker(
    gateway_harness: GatewayHarness, body: Any
) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("POST", PATH, body)
    assert (response.status, response.json["code"]) == (400, "malformed")
    assert not gateway_harness.broker.received_requests(RenewExpiredCertificate)

"""Tests for the gateway's TLS listeners: authentication, limits and certificate reloads."""

import http.client
import json
import socket
import ssl
from collections.abc import Iterator

import pytest
from aiohttp import web
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import NotPrimaryError, RevokedError, ThrottledError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    GetCACertificatesAndCRLs,
    JoinAnswer,
    JoinMeshRequest,
)
from broker.wire.hosts.roster import GetTrustBundle, TrustBundleReply, WhoAmI
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.node import GetNode, MeshView
from tests.support.polling import FOREVER_S, PATIENCE_MS, eventually
from tests.support.stub_broker import StubBroker, make_unenrolled_node_view
from tests.support.workers.gateway_harness import (
    LIMITS,
    SHORT_TIMEOUT_LIMITS,
    GatewayHarness,
    active_member_whoami_reply,
)
from tests.support.workers.server_harness import (
    EventLoopThread,
    is_tls_client_rejected,
    open_https_client,
)
from tests.support.workers.tls_server_test_ca import (
    ENDPOINT,
    TLSServerTestCA,
    install_live_certificate,
    write_membership_file,
)
from tests.support.workers.worker_loop_helpers import get_logged_event_fields
from workers.shared.httpserver.connection import Connection, ConnectionOrigin
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import open_tcp_listener
from workers.shared.httpserver.server import (
    HTTPServer,
    get_rate_limit_key_for_address,
    get_tcp_connection_origin,
    normalize_address,
)
from workers.shared.httpserver.tls import load_tls_material


@pytest.fixture
def server_limits() -> HTTPServerLimits:
    """The server limits for the gateway under test."""
    return LIMITS


with_short_timeouts = pytest.mark.parametrize(
    "server_limits", [SHORT_TIMEOUT_LIMITS], ids=["short"]
)


@pytest.fixture
def gateway_harness(
    paths: Paths, settings: Settings, server_limits: HTTPServerLimits
) -> Iterator[GatewayHarness]:
    """A gateway with both listeners open."""
    with (
        StubBroker(paths, {WhoAmI: active_member_whoami_reply}) as broker,
        EventLoopThread(paths, Service.GATEWAY) as house,
    ):
        harness = GatewayHarness(paths, settings, house, broker, server_limits)
        harness.open()
        yield harness


def test_mutual_tls_port_rejects_a_client_without_a_certificate(
    gateway_harness: GatewayHarness,
) -> None:
    assert is_tls_client_rejected(
        gateway_harness.mesh_port, gateway_harness.make_anonymous_tls_context()
    )
    assert not gateway_harness.broker.received_requests(WhoAmI)


def test_mutual_tls_port_rejects_a_certificate_from_another_ca(
    gateway_harness: GatewayHarness,
) -> None:
    foreign = TLSServerTestCA("foreign")
    context = gateway_harness.make_member_tls_context(foreign.issue_leaf("nas"))
    assert is_tls_client_rejected(gateway_harness.mesh_port, context)
    assert not gateway_harness.broker.received_requests(WhoAmI)


def test_mutual_tls_port_rejects_an_expired_certificate_in_the_handshake(
    gateway_harness: GatewayHarness,
) -> None:
    expired = gateway_harness.ca.issue_leaf("nas", from_s=-100, until_s=-10)
    assert is_tls_client_rejected(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context(expired)
    )


def test_gateway_passes_client_serial_name_and_fingerprint_to_the_broker(
    gateway_harness: GatewayHarness,
) -> None:
    """The serial has a leading zero nibble, which must be dropped as it is in the roster."""
    pair = gateway_harness.ca.issue_leaf("nas", serial=0x0ABC_DEF0_1234)
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context(pair)
    ) as client:
        response = client.ask("GET", "/v1/whoami")
    assert response.status == 200
    assert response.json["kind"] == "who-am-i-answer"
    peer = gateway_harness.broker.received_requests(WhoAmI)[0].peer
    assert (peer.serial, peer.host) == ("abcdef01234", "nas")
    assert (peer.fingerprint, peer.address) == (pair.fingerprint, "127.0.0.1")


def test_each_request_on_a_keepalive_connection_reaches_the_broker(
    gateway_harness: GatewayHarness,
) -> None:
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        assert client.ask("GET", "/v1/whoami").status == 200
        assert client.ask("GET", "/v1/whoami").status == 200
    assert len({call.request_id for call in gateway_harness.broker.calls}) >= 2
    assert len(gateway_harness.broker.received_requests(WhoAmI)) == 2


def test_revoked_member_is_rejected_on_an_open_connection(gateway_harness: GatewayHarness) -> None:
    """Revocation takes effect without a new handshake."""

    def raise_revoked(_request: WhoAmI) -> None:
        raise RevokedError("nas was revoked", hint="join again under another name")

    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        assert client.ask("GET", "/v1/whoami").status == 200
        gateway_harness.broker.answers[WhoAmI] = raise_revoked
        response = client.ask("GET", "/v1/whoami")
    assert response.status == 403
    assert response.headers["Content-Type"] == "application/problem+json"
    assert response.json["code"] == "revoked"
    assert response.json["type"] == "urn:certmesh:problem:revoked"
    assert response.json["hint"] == "join again under another name"
    assert response.json["request_id"] == response.headers["X-Request-Id"]


@pytest.mark.long
def test_certificate_that_expires_on_an_open_connection_is_rejected(
    gateway_harness: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    brief = gateway_harness.ca.issue_leaf("nas", until_s=FOREVER_S)
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context(brief)
    ) as client:
        assert client.ask("GET", "/v1/whoami").status == 200
        later = wall_clock_s() + FOREVER_S + 1
        monkeypatch.setattr("workers.gateway.service.wall_clock_s", lambda: later)
        response = client.ask("GET", "/v1/whoami")
    assert (response.status, response.json["code"]) == (403, "not_a_member")


def test_renewed_certificate_is_served_without_dropping_connections(
    gateway_harness: GatewayHarness,
) -> None:
    renewed = gateway_harness.ca.issue_leaf()
    context = gateway_harness.make_member_tls_context()
    with open_https_client(gateway_harness.mesh_port, context) as old:
        assert old.server_certificate_serial == gateway_harness.server_certificate.serial
        install_live_certificate(gateway_harness.paths, renewed)
        gateway_harness.run_iteration()
        assert old.ask("GET", "/v1/whoami").status == 200
        for port in (gateway_harness.mesh_port, gateway_harness.enroll_port):
            with open_https_client(port, context) as new:
                assert new.server_certificate_serial == renewed.serial
        with open_https_client(gateway_harness.mesh_port, context, name=None) as new:
            assert new.server_certificate_serial == renewed.serial
        assert old.ask("GET", "/v1/whoami").status == 200


def test_new_trust_root_is_loaded_together_with_the_certificate(
    gateway_harness: GatewayHarness,
) -> None:
    former = gateway_harness.make_member_tls_context()
    other = TLSServerTestCA("other")
    write_membership_file(gateway_harness.paths, other.root_pem)
    install_live_certificate(gateway_harness.paths, other.issue_leaf())
    gateway_harness.run_iteration()
    assert is_tls_client_rejected(gateway_harness.mesh_port, former)
    with open_https_client(
        gateway_harness.mesh_port,
        other.make_client_tls_context(gateway_harness.paths.home, other.issue_leaf("nas")),
    ) as client:
        assert client.ask("GET", "/v1/whoami").status == 200


def test_mismatched_key_keeps_the_old_certificate_serving(gateway_harness: GatewayHarness) -> None:
    broken, good = gateway_harness.ca.issue_leaf(), gateway_harness.ca.issue_leaf()
    version = gateway_harness.gateway.version
    install_live_certificate(gateway_harness.paths, broken, key=good.key)
    gateway_harness.run_iteration()
    assert gateway_harness.status_recorder.states[-1] == "ready"
    assert "cannot be used" in gateway_harness.status_recorder.errors[-1]
    assert gateway_harness.gateway.version == version
    gateway_harness.run_iteration()
    assert "cannot be used" in gateway_harness.status_recorder.errors[-1]
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        assert client.server_certificate_serial == gateway_harness.server_certificate.serial
    install_live_certificate(gateway_harness.paths, good)
    gateway_harness.run_iteration()
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        assert client.server_certificate_serial == good.serial


def test_certificate_and_key_load_from_same_version_even_if_live_symlink_changes(
    gateway_harness: GatewayHarness,
) -> None:
    """An installation can happen between reading the certificate and reading the key."""
    found = load_tls_material(gateway_harness.paths)
    before = (found.directory / "key.pem").read_bytes()
    install_live_certificate(gateway_harness.paths, gateway_harness.ca.issue_leaf())
    assert (found.directory / "key.pem").read_bytes() == before


def test_listeners_stay_closed_until_membership_and_certificate_exist(
    paths: Paths, settings: Settings
) -> None:
    with StubBroker(paths), EventLoopThread(paths, Service.GATEWAY) as house:
        yard = GatewayHarness(paths, settings, house, StubBroker(paths))
        assert yard.run_iteration() < 5
        write_membership_file(paths, yard.ca.root_pem)
        yard.run_iteration()
        assert not yard.gateway.is_open
        install_live_certificate(paths, yard.server_certificate)
        yard.run_iteration()
        assert yard.status_recorder.states == [
            "waiting for membership",
            "waiting for certificate",
            "ready",
        ]
        assert yard.gateway.is_open


@pytest.mark.parametrize("listener", ["enroll", "mesh"])
def test_tls_1_2_is_rejected(gateway_harness: GatewayHarness, listener: str) -> None:
    """A TLS 1.2 session could be resumed after the trust root has changed."""
    port = gateway_harness.enroll_port if listener == "enroll" else gateway_harness.mesh_port
    context = gateway_harness.make_member_tls_context()
    with open_https_client(port, context) as client:
        assert client.ask("GET", "/healthz").status == 200
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError), open_https_client(port, context):
        pass


@pytest.mark.parametrize("listener", ["enroll", "mesh"])
def test_tls_session_tickets_are_not_issued(gateway_harness: GatewayHarness, listener: str) -> None:
    """A resumed session would skip client certificate verification."""
    port = gateway_harness.enroll_port if listener == "enroll" else gateway_harness.mesh_port
    with open_https_client(port, gateway_harness.make_member_tls_context()) as client:
        assert client.ask("GET", "/healthz").status == 200
        assert isinstance(client.wire, ssl.SSLSocket)
        assert client.wire.session is None or not client.wire.session.has_ticket


def test_oversized_body_gets_413(gateway_harness: GatewayHarness) -> None:
    """Covers both a declared length and a chunked body."""
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("POST", "/v1/join", b"x" * 4096)
    assert (response.status, response.json["code"]) == (413, "oversized")
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        chunks = iter([b"x" * 1024] * 4)
        client.http.request("POST", "/v1/join", chunks, encode_chunked=True)
        answer = client.http.getresponse()
        assert answer.status == 413
        assert answer.headers["Connection"] == "close"
    assert not gateway_harness.broker.received_requests(JoinMeshRequest)


def test_oversized_content_length_gets_413_before_the_body_is_sent(
    gateway_harness: GatewayHarness,
) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        client.wire.sendall(b"POST /v1/join HTTP/1.1\r\nHost: a\r\nContent-Length: 9999\r\n\r\n")
        answer = http.client.HTTPResponse(client.wire)
        answer.begin()
        assert answer.status == 413


@pytest.mark.long
@with_short_timeouts
def test_connection_that_sends_no_request_is_closed(gateway_harness: GatewayHarness) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        assert client.wire.recv(100) == b""


@pytest.mark.long
@with_short_timeouts
def test_slow_headers_close_the_connection(gateway_harness: GatewayHarness) -> None:
    """A Slowloris attack must not hold a connection slot."""
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        client.wire.sendall(b"GET /healthz HTTP/1.1\r\nX-Slow: ")
        assert client.wire.recv(100) == b""


@pytest.mark.long
@with_short_timeouts
def test_header_timeout_also_applies_to_later_requests(
    gateway_harness: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_timeout = Connection._start_header_timeout
    monkeypatch.setattr(Connection, "_start_header_timeout", lambda _: None)  # the first has time
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        assert client.ask("GET", "/healthz").status == 200
        monkeypatch.setattr(Connection, "_start_header_timeout", start_timeout)
        client.wire.sendall(b"GET /healthz HTTP/1.1\r\nX-Slow: ")
        assert client.wire.recv(100) == b""


@pytest.mark.long
@pytest.mark.parametrize("server_limits", [replace(LIMITS, body_s=0.4)], ids=["short"])
def test_slow_body_gets_408(gateway_harness: GatewayHarness) -> None:
    """An unfinished body must not hold a connection slot."""
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        head = b"POST /v1/join HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\n{"
        client.wire.sendall(head)
        answer = http.client.HTTPResponse(client.wire)
        answer.begin()
        assert answer.status == 408


def test_client_disconnect_during_body_logs_no_traceback(
    gateway_harness: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        client.wire.sendall(b"POST /v1/join HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\n{")
        eventually(lambda: gateway_harness.gateway.enroll.connection_count == 1)
    eventually(lambda: gateway_harness.gateway.enroll.connection_count == 0)
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        assert client.ask("GET", "/healthz").status == 200
    assert [record for record in caplog.records if record.exc_info] == []


def test_connections_per_address_are_limited(gateway_harness: GatewayHarness) -> None:
    """Excess connections are closed before the handshake, and freed slots are reused."""
    plain = [socket.create_connection(("127.0.0.1", gateway_harness.enroll_port)) for _ in range(4)]
    eventually(lambda: gateway_harness.gateway.enroll.connection_count == 4)
    assert is_tls_client_rejected(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    )
    plain.pop().close()
    eventually(lambda: gateway_harness.gateway.enroll.connection_count == 3)
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        assert client.ask("GET", "/healthz").status == 200
    for idle in plain:
        idle.close()


def test_connection_limit_applies_to_a_whole_remote_ipv6_64_prefix(paths: Paths) -> None:
    sources = iter([*(f"2001:db8::{number}" for number in range(5)), "2001:db8:0:1::1"])

    async def return_empty_response(_request: web.BaseRequest) -> web.StreamResponse:
        return web.Response()

    with EventLoopThread(paths, Service.GATEWAY) as house:
        listener = open_tcp_listener("127.0.0.1:0", 16)
        address = listener.getsockname()
        door = house.call_on_loop(
            lambda: HTTPServer(
                "enroll", return_empty_response, LIMITS, lambda _: ConnectionOrigin(next(sources))
            )
        )
        house.closing.append(door.close)
        house.call_on_loop(lambda: door.open(listener, None))
        clients = [socket.create_connection(address) for _ in range(4)]
        eventually(lambda: door.connection_count == 4)
        with socket.create_connection(address, timeout=5) as fifth:
            assert fifth.recv(1) == b""
        clients.append(socket.create_connection(address))
        eventually(lambda: door.connection_count == 5)
        for client in clients:
            client.close()
        eventually(lambda: door.connection_count == 0)


def test_ipv4_client_on_a_dual_stack_listener_has_an_ipv4_origin() -> None:
    """The address is used in certificates and rate limits, so it must have a single form."""
    with (
        open_tcp_listener("[::ffff:127.0.0.1]:0", 1) as listener,
        socket.create_connection(("127.0.0.1", listener.getsockname()[1])),
    ):
        peer, address = listener.accept()
        with peer:
            assert address[0] == "::ffff:127.0.0.1"
            assert get_tcp_connection_origin(peer) == ConnectionOrigin("127.0.0.1")


def test_ipv6_clients_on_the_local_network_are_counted_individually() -> None:
    """The whole LAN is one /64, so grouping by prefix would give all members one quota."""
    with (
        open_tcp_listener("[::1]:0", 1) as listener,
        socket.create_connection(("::1", listener.getsockname()[1])),
    ):
        peer, _address = listener.accept()
        with peer:
            assert get_tcp_connection_origin(peer) == ConnectionOrigin("::1", is_near=True)
    assert get_rate_limit_key_for_address(ConnectionOrigin("fd00::7", is_near=True)) == "fd00::7"
    assert get_rate_limit_key_for_address(ConnectionOrigin("fd00::7")) == "fd00::/64"


@pytest.mark.parametrize(
    ("told", "plain"),
    [
        ("192.0.2.7", "192.0.2.7"),
        ("::ffff:192.0.2.7", "192.0.2.7"),
        ("2001:DB8:0::7", "2001:db8::7"),
        ("fe80::1%eth0", "fe80::1"),
    ],
)
def test_normalize_address_returns_the_canonical_form_without_scope(told: str, plain: str) -> None:
    assert normalize_address(told) == plain


def test_mutual_tls_port_works_while_the_enrollment_port_is_flooded(
    gateway_harness: GatewayHarness,
) -> None:
    """The two listeners have separate connection limits."""
    plain = [socket.create_connection(("127.0.0.1", gateway_harness.enroll_port)) for _ in range(8)]
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        assert client.ask("GET", "/v1/whoami").status == 200
    for idle in plain:
        idle.close()


def test_non_tls_traffic_does_not_disrupt_the_listener(gateway_harness: GatewayHarness) -> None:
    """Port scanners send HTTP, SSH and random bytes."""
    for noise in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff" + b"\0" * 64, b"\xff" * 512):
        with socket.create_connection(("127.0.0.1", gateway_harness.mesh_port), timeout=5) as plain:
            plain.sendall(noise)
            plain.settimeout(5)
            while plain.recv(4096):
                pass
    eventually(lambda: gateway_harness.gateway.mesh.connection_count == 0)
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        assert client.ask("GET", "/v1/whoami").status == 200


def test_tcp_connect_without_data_logs_no_handshake_failure(
    gateway_harness: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """Monitoring tools and `certmesh up` check the port this way."""
    for payload in (b"", b"what is this?"):
        assert not get_logged_event_fields(caplog, EventName.TLS_HANDSHAKE_FAILED)
        with socket.create_connection(("127.0.0.1", gateway_harness.mesh_port), timeout=5) as plain:
            eventually(lambda: gateway_harness.gateway.mesh.connection_count == 1)
            plain.sendall(payload)
        eventually(lambda: gateway_harness.gateway.mesh.connection_count == 0)
    eventually(lambda: get_logged_event_fields(caplog, EventName.TLS_HANDSHAKE_FAILED))


JOIN = {
    "host": "pi",
    "csr": "AAAA",
    "ticket_hash": "aa",
    "nonce": "bb",
    "totp": "123456",
    "colour": "a field of a newer release",
}


def make_pending_join_reply(_request: JoinMeshRequest) -> JoinAnswer:
    """Return a `JoinAnswer` for a request that awaits operator approval."""
    return JoinAnswer(
        issued=None,
        member_id="",
        server_name="pi.lab.internal",
        mesh_id="aa",
        mesh_name="lab",
        primary=None,
        term=1,
        ticket_id="beef",
        words=("a", "b", "c", "d"),
        retry_after_ms=1500,
    )


def test_join_ignores_unknown_fields_and_returns_202_with_location(
    gateway_harness: GatewayHarness,
) -> None:
    gateway_harness.broker.answers[JoinMeshRequest] = make_pending_join_reply
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("POST", "/v1/join", JOIN)
    assert response.status == 202
    assert response.headers["Location"] == "/v1/join/beef"
    assert response.headers["Retry-After"] == "2"
    join = gateway_harness.broker.received_requests(JoinMeshRequest)[0]
    assert (join.host, join.source, join.totp_code) == ("pi", "127.0.0.1", "123456")


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ({**JOIN, "csr": 7}, "$.csr"),
        ({key: value for key, value in JOIN.items() if key != "nonce"}, "nonce"),
        ({**JOIN, "host": "h" * 300}, "$.host"),
        ({**JOIN, "ticket_hash": "XYZ"}, "$.ticket_hash"),
        ({**JOIN, "invite": "both"}, "exactly one"),
        (b"{", "invalid JSON"),
        (b'{"host": "\xff"}', ""),
        (b"[" * 2000, ""),
    ],
)
def test_malformed_join_body_gets_400_naming_the_field_without_calling_the_broker(
    gateway_harness: GatewayHarness, body: object, named: str
) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("POST", "/v1/join", body)
        assert client.ask("GET", "/healthz").status == 200
    assert (response.status, response.json["code"]) == (400, "malformed")
    assert named in response.json["detail"]
    assert not gateway_harness.broker.received_requests(JoinMeshRequest)


def test_unknown_path_gets_404_and_wrong_method_gets_405(gateway_harness: GatewayHarness) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        unknown = client.ask("GET", "/v1/nothing")
        wrong = client.ask("DELETE", "/v1/join")
        mesh_only = client.ask("GET", "/v1/whoami")
    assert (unknown.status, unknown.json["code"]) == (404, "not_found")
    assert (wrong.status, wrong.headers["Allow"]) == (405, "POST")
    assert mesh_only.status == 404


def test_invalid_http_gets_400_without_echoing_the_request(gateway_harness: GatewayHarness) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        client.wire.sendall(b"GET /<script> BOGUS\r\n\r\n")
        answer = http.client.HTTPResponse(client.wire)
        answer.begin()
        raw = answer.read()
    assert answer.status == 400
    assert b"script" not in raw
    assert answer.headers["Content-Type"] == "application/problem+json"


def test_oversized_header_gets_431(gateway_harness: GatewayHarness) -> None:
    """Memory used for headers is bounded."""
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("GET", "/healthz", headers={"X-Big": "x" * 40_000})
    assert (response.status, response.json["code"]) == (431, "oversized")


def test_error_responses_name_the_current_primary_or_include_retry_after(
    gateway_harness: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.shared.httpserver.dispatch.PRIMARY_TIMEOUT_MS", PATIENCE_MS)
    mesh = MeshView(
        mesh_id="aa", name="lab", domain="lab.internal", pin="bb", term=1, primary=ENDPOINT
    )

    def raise_not_primary(_request: JoinMeshRequest) -> None:
        raise NotPrimaryError("this node is a member")

    def raise_throttled(_request: JoinMeshRequest) -> None:
        raise ThrottledError("too many attempts", retry_after_ms=61_000)

    gateway_harness.broker.answers[GetNode] = lambda _request: make_unenrolled_node_view(
        role="member", mesh=mesh
    )
    gateway_harness.broker.answers[JoinMeshRequest] = raise_not_primary
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("POST", "/v1/join", JOIN)
        gateway_harness.broker.answers[JoinMeshRequest] = raise_throttled
        slow = client.ask("POST", "/v1/join", JOIN)
    assert (response.status, response.json["primary"]["addresses"]) == (503, ["127.0.0.1"])
    assert (slow.status, slow.headers["Retry-After"]) == (429, "61")


def test_polling_a_join_ticket_requires_its_secret(gateway_harness: GatewayHarness) -> None:
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("GET", "/v1/join/beef")
        odd = client.ask("GET", "/v1/join/..%2fXYZ", headers={"Authorization": "Bearer s"})
    assert (response.status, response.headers["WWW-Authenticate"]) == (401, "Bearer")
    assert (odd.status, odd.json["code"]) == (400, "malformed")


def test_request_for_an_unchanged_bundle_gets_304_by_etag_or_query_parameters(
    gateway_harness: GatewayHarness,
) -> None:

    def return_bundle_if_newer(request: GetTrustBundle) -> TrustBundleReply:
        body = b"" if (request.after_term, request.after) >= (2, 9) else b"signed"
        return TrustBundleReply(bundle=body, bundle_sequence=9, term=2)

    gateway_harness.broker.answers[GetTrustBundle] = return_bundle_if_newer
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        first = client.ask("GET", "/v1/bundle")
        by_tag = client.ask("GET", "/v1/bundle", headers={"If-None-Match": first.headers["ETag"]})
        bad = client.ask("GET", "/v1/bundle?after=-1")
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        by_query = client.ask("GET", "/v1/bundle?after=9&term=2")
        of_the_last_primary = client.ask("GET", "/v1/bundle?after=40&term=1")
    assert (first.status, first.body, first.headers["ETag"]) == (200, b"signed", '"2.9"')
    assert of_the_last_primary.status == 200
    assert (by_tag.status, by_query.status, bad.status) == (304, 304, 400)
    assert gateway_harness.broker.received_requests(GetTrustBundle)[0].peer is None
    asked = gateway_harness.broker.received_requests(GetTrustBundle)[-1]
    assert asked.peer is not None
    assert asked.peer.host == "nas"


def test_health_routes_work_on_both_listeners_and_with_head(
    gateway_harness: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`/readyz?role=primary` uses Vault's status codes, which load balancers already know."""
    monkeypatch.setattr("workers.shared.httpserver.health.NODE_TIMEOUT_MS", PATIENCE_MS)
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        assert client.ask("HEAD", "/healthz").body == b""
        assert client.ask("GET", "/readyz?role=primary").status == 501
        assert client.ask("GET", "/readyz").json == {"status": "unready", "reason": "no_mesh"}
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        assert client.ask("GET", "/healthz").json["status"] == "ok"


def test_readyz_returns_503_while_the_broker_is_down(
    paths: Paths, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.shared.httpserver.health.NODE_TIMEOUT_MS", 100)
    with EventLoopThread(paths, Service.GATEWAY) as house:
        yard = GatewayHarness(paths, settings, house, StubBroker(paths))
        yard.open()
        with open_https_client(yard.enroll_port, yard.make_anonymous_tls_context()) as client:
            response = client.ask("GET", "/readyz")
            assert (response.status, response.json["reason"]) == (503, "broker_down")


def test_root_certificate_is_public_and_crl_route_returns_404_until_one_is_signed(
    gateway_harness: GatewayHarness,
) -> None:
    root = ssl.PEM_cert_to_DER_cert(gateway_harness.ca.root_pem)
    trust = CACertificatesAndCRLsReply(root=root, issuing=root, crl=b"", crl_number=0)
    gateway_harness.broker.answers[GetCACertificatesAndCRLs] = lambda _request: trust
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("GET", "/v1/ca.pem")
        assert client.ask("GET", "/v1/crl.der").status == 404
    assert ssl.PEM_cert_to_DER_cert(response.body.decode()) == root


def test_compressed_body_gets_415(gateway_harness: GatewayHarness) -> None:
    """Decompression could bypass the body size limit."""
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        response = client.ask("POST", "/v1/join", b"x", {"Content-Encoding": "gzip"})
    assert response.status == 415
    assert not gateway_harness.broker.received_requests(JoinMeshRequest)


def test_expect_100_continue_is_answered(gateway_harness: GatewayHarness) -> None:
    """Older versions of curl otherwise wait a second before sending a large body."""
    gateway_harness.broker.answers[JoinMeshRequest] = make_pending_join_reply
    body = json.dumps(JOIN).encode()
    head = f"POST /v1/join HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n"
    with open_https_client(
        gateway_harness.enroll_port, gateway_harness.make_anonymous_tls_context()
    ) as client:
        client.wire.sendall(head.encode() + b"Expect: 100-continue\r\n\r\n")
        assert client.wire.recv(100).startswith(b"HTTP/1.1 100 ")
        client.wire.sendall(body)
        answer = http.client.HTTPResponse(client.wire)
        answer.begin()
        assert answer.status == 202


@pytest.mark.long
def test_requests_over_the_in_flight_limit_get_429(gateway_harness: GatewayHarness) -> None:
    """Requests do not queue up behind a slow broker."""

    def never_reply(_request: WhoAmI) -> None:
        return None

    gateway_harness.broker.answers[WhoAmI] = never_reply
    context = gateway_harness.make_member_tls_context()
    with (
        open_https_client(gateway_harness.mesh_port, context) as first,
        open_https_client(gateway_harness.mesh_port, context) as second,
    ):
        for waiting in (first, second):
            waiting.http.request("GET", "/v1/whoami")
        eventually(
            lambda: (
                len({call.request_id for call in get_received_whoami_calls(gateway_harness)}) == 2
            )
        )
        with open_https_client(gateway_harness.mesh_port, context) as third:
            response = third.ask("GET", "/v1/whoami")
        gateway_harness.broker.answers[WhoAmI] = active_member_whoami_reply
        assert {waiting.http.getresponse().status for waiting in (first, second)} == {200}
    assert (response.status, response.json["code"], response.headers["Retry-After"]) == (
        429,
        "busy",
        "1",
    )


def get_received_whoami_calls(harness: GatewayHarness) -> list[RequestEnvelope]:
    """Return the `WhoAmI` calls that the broker received, including retries."""
    return [call for call in list(harness.broker.calls) if isinstance(call.request, WhoAmI)]


def test_internal_error_gets_500_without_a_traceback(
    gateway_harness: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:

    def raise_internal_error(_request: object) -> None:
        raise RuntimeError("/secret/path is wrong")

    monkeypatch.setattr("workers.shared.httpserver.routes.validate_request", raise_internal_error)
    with open_https_client(
        gateway_harness.mesh_port, gateway_harness.make_member_tls_context()
    ) as client:
        response = client.ask("GET", "/v1/whoami")
    assert (response.status, response.json["code"]) == (500, "internal")
    assert b"secret" not in response.body
    assert b"Traceback" not in response.body

"""Unit tests for gateway logic and the HTTP server code that it shares with the console."""

import pytest

from broker.common.errors import (
    BusyError,
    ErrorCode,
    MalformedMessageError,
    NotAMemberError,
    SettingsError,
    map_error_codes_to_classes,
)
from broker.common.units import UnixSeconds
from broker.wire.hosts.roster import AuthenticatedPeer
from tests.support.stub_broker import make_unenrolled_node_view
from workers.gateway import peer_identity
from workers.gateway.peer_identity import decode_peer_certificate
from workers.gateway.request_rules import (
    check_peer_certificate_not_expired,
    parse_client_trust_bundle_version,
)
from workers.gateway.routes import ENROLL_ROUTES, MESH_ROUTES
from workers.shared.httpserver.health import (
    HealthStatus,
    evaluate_node_readiness,
    evaluate_readiness_as_primary,
)
from workers.shared.httpserver.listener import parse_host_and_port
from workers.shared.httpserver.problem import (
    HTTPError,
    build_problem_document,
    get_http_status_for_error_code,
    make_internal_server_error,
    to_http_error,
)
from workers.shared.httpserver.routes import Caller, HTTPRequest, RouteTable

NOW = UnixSeconds(1_000_000)


def make_anonymous_request(**fields: object) -> HTTPRequest:
    """Return an `HTTPRequest` from an unauthenticated client."""
    return HTTPRequest(caller=Caller(source="192.0.2.1"), **fields)  # type: ignore[arg-type]  # test


def test_every_error_code_maps_to_an_http_status() -> None:
    statuses = {code: get_http_status_for_error_code(code) for code in ErrorCode}
    assert set(statuses.values()) <= {
        400, 401, 403, 404, 409, 410, 413, 429, 500, 502, 503, 504, 507
    }  # fmt: skip
    assert set(map_error_codes_to_classes()) == set(statuses)


@pytest.mark.parametrize(
    ("code", "status"),
    [
        (ErrorCode.BAD_CREDENTIAL, 401),
        (ErrorCode.ENROLLMENT_CLOSED, 403),
        (ErrorCode.REVOKED, 403),
        (ErrorCode.ALREADY_ENROLLED, 409),
        (ErrorCode.INVITE_USED, 410),
        (ErrorCode.CA_LOCKED, 503),
        (ErrorCode.NOT_PRIMARY, 503),
        (ErrorCode.STORAGE, 507),
        (ErrorCode.TIMEOUT, 504),
    ],
)
def test_http_status_for_returns_the_documented_status(code: ErrorCode, status: int) -> None:
    assert get_http_status_for_error_code(code) == status


def test_busy_error_always_has_a_retry_after_header() -> None:
    assert to_http_error(BusyError("full")).headers["Retry-After"] == "1"
    assert to_http_error(BusyError("full", retry_after_ms=1001)).headers["Retry-After"] == "2"


def test_internal_error_response_has_a_generic_detail() -> None:
    problem = build_problem_document(make_internal_server_error(), "id")
    assert (problem.status, problem.code) == (500, "internal")
    assert problem.detail == "internal server error"


def test_certificate_is_still_valid_at_not_after() -> None:
    """RFC 5280 4.1.2.5: the validity period includes notAfter."""
    peer = AuthenticatedPeer(serial="1", host="a", fingerprint="f", not_after=NOW)
    check_peer_certificate_not_expired(peer, NOW)
    with pytest.raises(NotAMemberError):
        check_peer_certificate_not_expired(peer, UnixSeconds(NOW + 1))


PEER_CERTIFICATE = {
    "subject": ((("organizationName", "certmesh"),), (("commonName", "nas"),)),
    "serialNumber": "0ABC",
    "notAfter": "Jan  5 09:34:43 2030 GMT",
}


def test_peer_from_certificate_reads_host_serial_and_expiry() -> None:
    peer = peer_identity.read_from_certificate(b"der", PEER_CERTIFICATE, "192.0.2.1")
    assert (peer.host, peer.serial, peer.address) == ("nas", "abc", "192.0.2.1")
    assert peer.not_after == 1_893_836_083


def test_host_too_long_for_common_name_is_taken_from_the_first_dns_san() -> None:
    pod = f"{'web' * 20}.pods.internal"
    names = (("IP Address", "10.0.0.7"), ("DNS", pod), ("DNS", f"wiki.{pod}"))
    shown = PEER_CERTIFICATE | {"subject": PEER_CERTIFICATE["subject"][:1], "subjectAltName": names}
    assert peer_identity.read_from_certificate(b"der", shown, "192.0.2.1").host == pod


@pytest.mark.parametrize(
    "changed",
    [
        {"subject": (), "subjectAltName": (("DNS", "nas.lab.internal"),)},
        {"subject": ()},
        {"subject": ((("commonName", "nas"),), (("commonName", "atlas"),))},
        {"subject": ((("commonName", ""),),)},
        {"subject": ((("commonName", "n" * 254),),)},
        {"serialNumber": "-01"},
        {"serialNumber": "00"},
        {"notAfter": "Bad time value"},
    ],
)
def test_certificate_with_invalid_fields_raises_not_a_member(changed: dict[str, object]) -> None:
    with pytest.raises(NotAMemberError):
        peer_identity.read_from_certificate(b"der", PEER_CERTIFICATE | changed, "192.0.2.1")


def test_non_utf8_or_missing_peer_certificate_raises_not_a_member() -> None:
    """CPython decodes certificate names strictly and raises `UnicodeDecodeError`."""
    with pytest.raises(NotAMemberError, match="cannot parse"):
        decode_peer_certificate(lambda: {"OCSP": (b"\xe8ttp://10.0.0.1".decode(),)})
    with pytest.raises(NotAMemberError, match="requires a client certificate"):
        decode_peer_certificate(dict)


def test_route_table_matches_by_method_and_path_and_decodes_parameters() -> None:
    table = RouteTable(ENROLL_ROUTES)
    route, parameters = table.find_route("GET", "/v1/join/a%2Fb")
    assert (route.path, parameters) == ("/v1/join/{ticket}", {"ticket": "a/b"})
    assert table.find_route("HEAD", "/v1/mesh")[0].path == "/v1/mesh"
    for path in ("/v1/join/", "/v1/join/%ff", "/v1/mesh/", "//v1/mesh", "", "/" * 2000):
        with pytest.raises(HTTPError) as refused:
            table.find_route("GET", path)
        assert refused.value.status in (404, 405)


def test_every_gateway_route_has_a_summary_and_a_handler() -> None:
    for route in ENROLL_ROUTES + MESH_ROUTES:
        assert route.summary.endswith(".")
        assert route.build_request is not None or route.serve is not None
        assert (route.body is None) or route.method == "POST"
    paths = [(route.method, route.path) for route in MESH_ROUTES]
    assert len(paths) == len(set(paths))


@pytest.mark.parametrize("text", ["", "x", "1.5", "--1", "9" * 16, "0x1", "1e3", "१"])
def test_int_query_rejects_anything_but_a_short_ascii_integer(text: str) -> None:
    with pytest.raises(MalformedMessageError, match="after"):
        make_anonymous_request(query={"after": text}).get_int_query_parameter("after", 0)


@pytest.mark.parametrize(
    ("etag", "query", "known"),
    [
        ('"3.7"', {}, (3, 7)),
        ('W/"3.7"', {}, (3, 7)),
        ('"3.7"', {"after": "9", "term": "4"}, (4, 9)),
        ("", {}, (0, 0)),
        ("*", {}, (0, 0)),
        ('"3.\u0667"', {}, (0, 0)),
        ('"3.' + "9" * 16 + '"', {}, (0, 0)),
    ],
)
def test_client_bundle_version_comes_from_the_query_or_the_etag(
    etag: str, query: dict[str, str], known: tuple[int, int]
) -> None:
    assert (
        parse_client_trust_bundle_version(make_anonymous_request(etag=etag, query=query)) == known
    )


def test_bundle_sequence_without_a_term_counts_as_term_zero() -> None:
    """After a fork, the next primary reuses sequence numbers for different bundles."""
    assert parse_client_trust_bundle_version(make_anonymous_request(query={"after": "9"})) == (0, 9)
    assert parse_client_trust_bundle_version(make_anonymous_request(etag='"9"')) == (0, 0)


@pytest.mark.parametrize(
    ("role", "ca", "expires", "verdict"),
    [
        ("none", "absent", 1, HealthStatus(503, "no_mesh")),
        ("member", "absent", 1, HealthStatus()),
        ("member", "absent", -1, HealthStatus(503, "certificate_expired")),
        ("member", "absent", None, HealthStatus(503, "certificate_expired")),
        ("primary", "locked", 1, HealthStatus(503, "ca_locked")),
        ("primary", "unlocked", 1, HealthStatus()),
        ("standby", "locked", 1, HealthStatus(503, "ca_locked")),
        ("standby", "unlocked", 1, HealthStatus()),
    ],
)
def test_check_readiness_depends_on_role_ca_state_and_certificate_expiry(
    role: str, ca: str, expires: int | None, verdict: HealthStatus
) -> None:
    until = None if expires is None else UnixSeconds(NOW + expires)
    node = make_unenrolled_node_view(role=role, ca=ca, expires_at=until)
    assert evaluate_node_readiness(node, NOW) == verdict
    assert evaluate_node_readiness(None, NOW) == HealthStatus(503, "broker_down")


def test_revoked_node_is_not_ready_even_if_it_thinks_it_is_primary() -> None:
    """Join requests sent to a revoked former primary would be lost."""
    until = UnixSeconds(NOW + 1)
    node = make_unenrolled_node_view(
        role="primary", ca="unlocked", expires_at=until, put_out="atlas was revoked"
    )
    out = HealthStatus(503, "put_out")
    assert (evaluate_node_readiness(node, NOW), evaluate_readiness_as_primary(node)) == (out, out)


def test_lagging_standby_is_not_ready() -> None:
    until = UnixSeconds(NOW + 1)
    node = make_unenrolled_node_view(role="standby", ca="unlocked", expires_at=until, lagging=True)
    assert evaluate_node_readiness(node, NOW) == HealthStatus(503, "lagging")


@pytest.mark.parametrize(
    ("role", "ca", "status"),
    [
        ("primary", "unlocked", 200),
        ("primary", "locked", 503),
        ("standby", "locked", 429),
        ("member", "absent", 503),
        ("none", "absent", 501),
    ],
)
def test_primary_readiness_check_uses_hashicorp_vault_status_codes(
    role: str, ca: str, status: int
) -> None:
    assert (
        evaluate_readiness_as_primary(make_unenrolled_node_view(role=role, ca=ca)).status == status
    )
    assert evaluate_readiness_as_primary(None).status == 503


@pytest.mark.parametrize("text", ["7643", "host", ":1", "a:b", "a:70000", "a:", "[::1]"])
def test_parse_address_raises_settings_error_for_an_invalid_address(text: str) -> None:
    with pytest.raises(SettingsError, match="host:port"):
        parse_host_and_port(text)
    assert parse_host_and_port("[::1]:7643") == ("::1", 7643)

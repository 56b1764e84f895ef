"""Tests for API token authentication and scopes on the dashboard port."""

import hashlib
import json
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import requests
from msgspec.structs import replace

from broker.common.errors import BadCredentialError, SettingsError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack
from broker.wire.certificates.inventory import RevokeCertificate
from broker.wire.cluster.audit import ListAudit
from broker.wire.cluster.failover import RemoveStandby, TriggerRosterSync
from broker.wire.hosts.enrollment import CreateInvite, InviteView
from broker.wire.hosts.invite import decode_invite
from broker.wire.hosts.roster import ListMembers
from broker.wire.ids import Service
from broker.wire.node import GetNode
from broker.wire.people.tokens import AuthenticateAPIToken, CreateToken, RevokeToken, TokenView
from contrib.generate.openapi_files import apis_by_file_name
from tests.support.polling import PATIENCE_S
from tests.support.stub_broker import StubBroker
from tests.support.workers.server_harness import (
    EventLoopThread,
    get_listening_port,
    is_tls_client_rejected,
    open_https_client,
    open_unix_socket_http_client,
)
from tests.support.workers.tls_server_test_ca import (
    TLSServerTestCA,
    install_live_certificate,
    write_membership_file,
)
from tests.workers.console.console_harness import make_invite_view
from workers.console.dashboard_auth import check_loopback_address, require_localhost_host_header
from workers.console.service import ConsoleService
from workers.gateway.service import Gateway
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.routes import Route

ROOT = Path(__file__).parents[3]
TOKEN = "cmt_" + "A" * 43
TOKENS_BY_SCOPE = {
    "read": "cmt_" + "R" * 43,
    "invite": "cmt_" + "I" * 43,
    "approve": "cmt_" + "P" * 43,
    "audit": "cmt_" + "U" * 43,
    "admin": TOKEN,
}
KEY_EXPOSING_ROUTES = (
    ("POST", "/v1/standbys/nas"),
    ("POST", "/v1/ca/slots"),
    ("DELETE", "/v1/ca/slots/beef"),
    ("POST", "/v1/ca/unlock"),
    ("POST", "/v1/ca/unlock-code"),
    ("POST", "/v1/ca/reissue"),
    ("POST", "/v1/ca/recovery-kit"),
    ("POST", "/v1/ca/root-key"),
    ("POST", "/v1/ca/root-key/passphrase"),
    ("POST", "/v1/ca/root-key/decline"),
    ("POST", "/v1/ca/renew"),
    ("POST", "/v1/backups"),
    ("POST", "/v1/backups/copies"),
    ("GET", "/v1/reporters"),
    ("POST", "/v1/reporters"),
    ("POST", "/v1/ca/rollover"),
    ("POST", "/v1/tokens"),
    ("POST", "/v1/dashboard/open"),
)
"""Routes that hand out a CA key, a way to unlock one, or the right to request either."""
PATH_PARAMETER_VALUES = {
    "{target}": "ntfy",
    "{host}": "nas",
    "{id}": "beef",
    "{name}": "x",
    "{serial}": "beef",
    "{ticket}": "beef",
}


def hash_token(token: str) -> str:
    """Return the token's SHA-256 hash, which is all that the broker stores."""
    return hashlib.sha256(token.encode()).hexdigest()


def make_token_view(token: str, *scopes: str, name: str = "grafana") -> TokenView:
    """Return the `TokenView` of an active token."""
    return TokenView(
        token_id=hash_token(token),
        name=name,
        scopes=scopes,
        expires_at=1_900_000_000,  # type: ignore[arg-type]  # a plain number
        created_at=1,  # type: ignore[arg-type]  # a plain number
        created_by="ann",
        state="active",
    )


class DashboardHarness:
    """A console with both listeners open, and a stub broker with one token per scope."""

    def __init__(
        self, paths: Paths, settings: Settings, house: EventLoopThread, broker: StubBroker
    ) -> None:
        self.paths, self.broker, self.house = paths, broker, house
        self.good = {
            hash_token(token): make_token_view(token, scope)
            for scope, token in TOKENS_BY_SCOPE.items()
        }
        broker.answers[AuthenticateAPIToken] = self._authenticate_api_token
        broker.answers[TriggerRosterSync] = lambda _request: Ack()
        self.console = house.create_listeners(
            lambda asker: ConsoleService(settings, paths, asker, HTTPServerLimits())
        )
        house.open_or_reload_listeners(self.console)
        self.url = f"http://127.0.0.1:{get_listening_port(self.console.dashboard)}"

    def _authenticate_api_token(self, request: AuthenticateAPIToken) -> TokenView:
        if request.token_hash not in self.good:
            raise BadCredentialError("unknown token")
        return self.good[request.token_hash]

    def ask(self, method: str, path: str, token: str = "", **headers: str) -> requests.Response:
        """Send an HTTP request to the dashboard port."""
        shown = {"Authorization": f"Bearer {token}"} if token else {}
        return requests.request(
            method, self.url + path, headers={**shown, **headers}, timeout=PATIENCE_S
        )


@pytest.fixture
def dashboard_harness(paths: Paths, settings: Settings) -> Iterator[DashboardHarness]:
    listening = replace(settings, listen=replace(settings.listen, dashboard="127.0.0.1:0"))
    with StubBroker(paths) as broker, EventLoopThread(paths, Service.CONSOLE) as house:
        yield DashboardHarness(paths, listening, house, broker)


def test_token_can_use_only_the_routes_of_its_scope(dashboard_harness: DashboardHarness) -> None:
    assert dashboard_harness.ask("GET", "/v1/node", TOKENS_BY_SCOPE["read"]).status_code == 200
    assert dashboard_harness.ask("GET", "/v1/node", TOKENS_BY_SCOPE["admin"]).status_code == 200
    for scope in ("invite", "approve", "audit"):
        response = dashboard_harness.ask("GET", "/v1/node", TOKENS_BY_SCOPE[scope])
        assert (response.status_code, response.json()["code"]) == (403, "forbidden")
        assert "lacks the read scope" in response.json()["detail"]
    assert (
        dashboard_harness.ask("POST", "/v1/standby/sync", TOKENS_BY_SCOPE["read"]).status_code
        == 403
    )
    assert (
        dashboard_harness.ask("POST", "/v1/standby/sync", TOKENS_BY_SCOPE["admin"]).status_code
        == 200
    )


def test_invite_scope_cannot_create_a_reusable_invite(dashboard_harness: DashboardHarness) -> None:
    response = requests.post(
        f"{dashboard_harness.url}/v1/invites",
        json={"host": "web-*", "uses": 5},
        headers={"Authorization": f"Bearer {TOKENS_BY_SCOPE['invite']}"},
        timeout=PATIENCE_S,
    )
    assert (response.status_code, "admin scope" in response.json()["detail"]) == (403, True)
    assert not dashboard_harness.broker.received_requests(CreateInvite)


def test_admin_token_cannot_name_an_invites_owner(dashboard_harness: DashboardHarness) -> None:
    response = requests.post(
        f"{dashboard_harness.url}/v1/invites",
        json={"host": "laptop", "person": "anna"},
        headers={"Authorization": f"Bearer {TOKEN}"},
        timeout=PATIENCE_S,
    )
    assert (response.status_code, "owner" in response.json()["detail"]) == (403, True)
    assert not dashboard_harness.broker.received_requests(CreateInvite)


def test_admin_token_cannot_use_local_only_routes(dashboard_harness: DashboardHarness) -> None:
    """A token that could create tokens would outlive its own revocation."""
    for method, path in (("GET", "/v1/tokens"), ("POST", "/v1/tokens"), ("POST", "/v1/ca/unlock")):
        response = dashboard_harness.ask(method, path, TOKEN)
        assert (response.status_code, response.json()["reason"] == "token.not_allowed") == (
            403,
            True,
        )
    assert not dashboard_harness.broker.received_requests(CreateToken)


@pytest.mark.parametrize(("method", "path"), KEY_EXPOSING_ROUTES)
def test_admin_token_cannot_use_routes_that_expose_the_ca_key(
    dashboard_harness: DashboardHarness, method: str, path: str
) -> None:
    """A leaked token must not be able to make a member a standby, which receives the key."""
    response = dashboard_harness.ask(method, path, TOKEN)
    assert (response.status_code, response.json()["reason"] == "token.not_allowed") == (403, True)


@pytest.mark.parametrize(
    "shown",
    ["", "Bearer", "Bearer x", f"Basic {TOKEN}", f"Bearer {TOKEN}x", "Bearer cmt_" + "Z" * 43],
)
def test_missing_or_invalid_token_gets_401_on_every_path(
    dashboard_harness: DashboardHarness, shown: str
) -> None:
    for path in ("/v1/status", "/openapi.json", "/v1/nothing", "/v1/ca/unlock"):
        response = dashboard_harness.ask("GET", path, Authorization=shown)
        assert (response.status_code, response.json()["code"]) == (401, "bad_credential")
        assert response.headers["WWW-Authenticate"] == "Bearer"
    assert not dashboard_harness.broker.received_requests(GetNode)


def test_token_cannot_load_dashboard_pages(dashboard_harness: DashboardHarness) -> None:
    response = dashboard_harness.ask("GET", "/", TOKEN)
    assert (response.status_code, "certmesh open" in response.text) == (401, True)


def test_revoked_token_is_rejected_at_once(
    dashboard_harness: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.console.dashboard_auth.boottime_ms", lambda: 0)
    assert dashboard_harness.ask("GET", "/v1/node", TOKENS_BY_SCOPE["read"]).status_code == 200
    del dashboard_harness.good[hash_token(TOKENS_BY_SCOPE["read"])]
    assert dashboard_harness.ask("GET", "/v1/node", TOKENS_BY_SCOPE["read"]).status_code == 401


def test_rejected_token_is_not_cached(dashboard_harness: DashboardHarness) -> None:
    fresh = "cmt_" + "F" * 43
    assert dashboard_harness.ask("GET", "/v1/node", fresh).status_code == 401
    dashboard_harness.good[hash_token(fresh)] = make_token_view(fresh, "read")
    assert dashboard_harness.ask("GET", "/v1/node", fresh).status_code == 200


def test_token_name_is_recorded_as_operator_even_if_a_header_names_another(
    dashboard_harness: DashboardHarness,
) -> None:
    dashboard_harness.broker.answers[RemoveStandby] = lambda _request: Ack()
    header = {"X-Certmesh-Operator": "mallory"}
    assert dashboard_harness.ask("DELETE", "/v1/standbys/nas", TOKEN, **header).status_code == 200
    assert dashboard_harness.broker.received_requests(RemoveStandby) == [
        RemoveStandby("nas", "token:grafana")
    ]


def test_broker_is_told_that_a_revocation_comes_from_a_token(
    dashboard_harness: DashboardHarness,
) -> None:
    dashboard_harness.broker.answers[RevokeCertificate] = lambda _request: Ack()
    url, headers = (
        f"{dashboard_harness.url}/v1/certificates/4a/revoke",
        {"Authorization": f"Bearer {TOKEN}"},
    )
    requests.post(url, json={}, headers=headers, timeout=30)
    (request,) = dashboard_harness.broker.received_requests(RevokeCertificate)
    assert request.by_token_or_session


def test_plaintext_token_is_never_sent_to_the_broker(dashboard_harness: DashboardHarness) -> None:
    dashboard_harness.ask("GET", "/v1/node", TOKEN)
    dashboard_harness.ask("GET", "/v1/node", "cmt_" + "Z" * 43)
    assert all(
        "AAAA" not in repr(call) and "ZZZZ" not in repr(call)
        for call in dashboard_harness.broker.calls
    )


@pytest.mark.parametrize("host", ["evil.example", "127.0.0.1.evil.example", "192.0.2.1:7641", ""])
def test_foreign_host_header_gets_403_before_token_check(
    dashboard_harness: DashboardHarness, host: str
) -> None:
    """Checking the Host header prevents DNS rebinding attacks."""
    response = dashboard_harness.ask("GET", "/v1/node", TOKEN, Host=host)
    assert (response.status_code, response.json()["code"]) == (403, "forbidden")
    assert dashboard_harness.ask("GET", "/healthz", Host=host).status_code == 403
    assert not dashboard_harness.broker.received_requests(AuthenticateAPIToken)


@pytest.mark.parametrize(
    "host", ["localhost", "LOCALHOST:7641", "127.0.0.1", "127.0.1.1:7645", "[::1]:7641", "[::1]"]
)
def test_check_host_accepts_loopback_names_with_any_port(host: str) -> None:
    """An SSH tunnel may use a different port."""
    require_localhost_host_header(host)


def test_cors_preflight_is_rejected_without_cors_headers(
    dashboard_harness: DashboardHarness,
) -> None:
    origin = {"Origin": "http://evil.example", "Access-Control-Request-Method": "GET"}
    assert dashboard_harness.ask("OPTIONS", "/v1/node", **origin).status_code == 401
    response = dashboard_harness.ask("OPTIONS", "/v1/node", TOKEN, **origin)
    assert response.status_code == 405
    assert not [name for name in response.headers if name.lower().startswith("access-control")]


@pytest.mark.parametrize(
    "address", ["0.0.0.0:7641", "192.0.2.1:7641", "[::]:7641", "nas:7641", "x"]
)
def test_check_loopback_rejects_non_loopback_addresses(address: str) -> None:
    """The dashboard port carries tokens over plain HTTP."""
    with pytest.raises(SettingsError):
        check_loopback_address(address)
    check_loopback_address("127.0.0.1:7641")
    check_loopback_address("[::1]:7641")


@pytest.mark.long
def test_non_loopback_dashboard_address_exits_with_settings_error(paths: Paths) -> None:
    with paths.settings.open("a") as file:
        file.write("[log]\nlevel = 'info'\n")
    text = paths.settings.read_text().replace("[listen]\n", '[listen]\ndashboard = "0.0.0.0:1"\n')
    paths.settings.write_text(text)
    command = [sys.executable, "-m", "workers.console", str(paths.settings)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, timeout=30, check=False)
    assert done.returncode == Exit.SETTINGS
    assert b"not a loopback address" in done.stdout + done.stderr


def test_dashboard_port_is_closed_by_default(paths: Paths, settings: Settings) -> None:
    with StubBroker(paths), EventLoopThread(paths, Service.CONSOLE) as house:
        console = house.create_listeners(
            lambda asker: ConsoleService(settings, paths, asker, HTTPServerLimits())
        )
        house.open_or_reload_listeners(console)
        assert console.is_open
        assert not console.dashboard.is_open


def test_repeated_token_failures_are_logged_once_without_the_token(
    dashboard_harness: DashboardHarness, log_lines: object, home: Path
) -> None:
    del log_lines
    for _ in range(5):
        dashboard_harness.ask("GET", "/v1/node", "cmt_" + "Z" * 43)
    written = [json.loads(line) for line in (home / "test.log").read_text().splitlines()]
    failed = [line for line in written if line["event"] == "auth.failed"]
    assert len(failed) == 1
    assert failed[0]["listener"] == "dashboard"
    assert "ZZZZ" not in (home / "test.log").read_text()


def test_create_token_returns_the_secret_and_stores_only_its_hash(
    dashboard_harness: DashboardHarness,
) -> None:
    dashboard_harness.broker.answers[CreateToken] = lambda request: replace(
        make_token_view("", *request.scopes, name=request.name), token_id=request.token_hash
    )
    dashboard_harness.broker.answers[RevokeToken] = lambda _request: Ack()
    with open_unix_socket_http_client(dashboard_harness.paths.api_socket) as client:
        response = client.ask("POST", "/v1/tokens", {"name": "ci", "scopes": ["read"], "ttl_s": 60})
        assert response.status == 201
        token = response.json["token"]
        assert token.startswith("cmt_")
        assert len(token) == 47
        assert client.ask("DELETE", "/v1/tokens/ci").status == 200
        for bad in ({"name": "CI", "scopes": ["read"]}, {"name": "ci", "scopes": ["root"]}):
            assert client.ask("POST", "/v1/tokens", bad).status == 400
        assert client.ask("POST", "/v1/tokens", {"name": "ci", "scopes": []}).status == 400
    (created,) = dashboard_harness.broker.received_requests(CreateToken)
    assert created.token_hash == hash_token(token)
    assert (created.name, created.scopes, created.ttl_s) == ("ci", ("read",), 60)
    assert token[4:] not in repr(dashboard_harness.broker.calls)


def test_repeated_idempotency_key_returns_the_first_response(
    dashboard_harness: DashboardHarness,
) -> None:
    ids: dict[bytes, InviteView] = {}

    def record_invite(request: CreateInvite) -> InviteView:
        call = dashboard_harness.broker.calls[-1]
        return ids.setdefault(call.request_id, make_invite_view(request))

    dashboard_harness.broker.answers[CreateInvite] = record_invite
    key = {"Idempotency-Key": "7f0c"}
    with open_unix_socket_http_client(dashboard_harness.paths.api_socket) as client:
        first = client.ask("POST", "/v1/invites", {"host": "pi"}, key)
        again = client.ask("POST", "/v1/invites", {"host": "pi"}, key)
        other_body = client.ask("POST", "/v1/invites", {"host": "nas"}, key)
        other_key = client.ask("POST", "/v1/invites", {"host": "pi"}, {"Idempotency-Key": "8"})
        no_key = client.ask("POST", "/v1/invites", {"host": "pi"})
        bad = client.ask("POST", "/v1/invites", {"host": "pi"}, {"Idempotency-Key": "a b"})
    assert (first.status, again.body) == (201, first.body)
    answers = (first, other_body, other_key, no_key)
    secrets = {decode_invite(response.json["invite"]).secret for response in answers}
    assert len(secrets) == len(ids) == 4
    assert bad.status == 400


def test_idempotency_keys_are_scoped_to_the_caller(dashboard_harness: DashboardHarness) -> None:
    other = "cmt_" + "B" * 43
    dashboard_harness.good[hash_token(other)] = make_token_view(other, "admin", name="other")
    key = {"Idempotency-Key": "7f0c"}
    for token in (TOKEN, TOKEN, other):
        assert dashboard_harness.ask("POST", "/v1/standby/sync", token, **key).status_code == 200
    ids = [
        c.request_id
        for c in dashboard_harness.broker.calls
        if isinstance(c.request, TriggerRosterSync)
    ]
    assert len(ids) == 3
    assert ids[0] == ids[1] != ids[2]


def test_invite_retry_after_console_restart_returns_409(
    dashboard_harness: DashboardHarness, settings: Settings
) -> None:
    """After a restart, the console cannot return the secret of an invite it already created.

    The broker has the hash of the first secret, so a newly generated secret would never work.
    """
    first: list[InviteView] = []

    def record_invite(request: CreateInvite) -> InviteView:
        first.append(make_invite_view(request))
        return first[0]

    dashboard_harness.broker.answers[CreateInvite] = record_invite
    key = {"Idempotency-Key": "7f0c"}
    with open_unix_socket_http_client(dashboard_harness.paths.api_socket) as client:
        assert client.ask("POST", "/v1/invites", {"host": "pi"}, key).status == 201
    dashboard_harness.house.wait(dashboard_harness.console.close())
    restarted = dashboard_harness.house.create_listeners(
        lambda ask: ConsoleService(settings, dashboard_harness.paths, ask, HTTPServerLimits())
    )
    dashboard_harness.house.open_or_reload_listeners(restarted)
    with open_unix_socket_http_client(dashboard_harness.paths.api_socket) as client:
        response = client.ask("POST", "/v1/invites", {"host": "pi"}, key)
    assert (response.status, response.json["code"]) == (409, "conflict")


PUBLIC = {
    ("openapi.json", "GET", "/healthz"),
    ("openapi.json", "GET", "/readyz"),
    ("openapi-mesh.json", "GET", "/healthz"),
    ("openapi-mesh.json", "GET", "/readyz"),
    ("openapi-enroll.json", "GET", "/"),
    ("openapi-enroll.json", "GET", "/healthz"),
    ("openapi-enroll.json", "GET", "/readyz"),
    ("openapi-enroll.json", "GET", "/v1/mesh"),
    ("openapi-enroll.json", "GET", "/v1/ca.pem"),
    ("openapi-enroll.json", "GET", "/v1/crl.der"),
    ("openapi-enroll.json", "GET", "/v1/crl.pem"),
    ("openapi-enroll.json", "GET", "/v1/bundle"),
    ("openapi-enroll.json", "GET", "/v1/handover"),
}
"""Routes that need no authentication: health checks, the trust check page and public CA data."""
WITH_BODY_CREDENTIAL = {
    ("openapi-enroll.json", "POST", "/v1/join"),
    ("openapi-enroll.json", "POST", "/v1/renew-expired"),
    ("openapi-enroll.json", "POST", "/v1/bundle"),
}
"""Routes whose credential is in the request body and is checked by the broker."""


def list_authenticated_routes() -> list[tuple[str, Route]]:
    """Return every route that requires authentication, with the name of its OpenAPI document."""
    return [
        (name, route)
        for name, (_face, routes) in apis_by_file_name().items()
        for route in routes
        if (name, route.method, route.path) not in PUBLIC | WITH_BODY_CREDENTIAL
    ]


def fill_path_parameters(path: str) -> str:
    """Return `path` with example values in place of its parameters."""
    for placeholder, value in PATH_PARAMETER_VALUES.items():
        path = path.replace(placeholder, value)
    return path


@pytest.mark.long
def test_every_non_public_route_rejects_unauthenticated_clients(
    dashboard_harness: DashboardHarness, settings: Settings
) -> None:
    lab = TLSServerTestCA()
    write_membership_file(dashboard_harness.paths, lab.root_pem)
    install_live_certificate(dashboard_harness.paths, lab.issue_leaf())
    asked = 0
    with ExitStack() as stack:
        house = stack.enter_context(EventLoopThread(dashboard_harness.paths, Service.GATEWAY))
        gateway = house.create_listeners(
            lambda asker: Gateway(settings, dashboard_harness.paths, asker, HTTPServerLimits())
        )
        house.open_or_reload_listeners(gateway)
        anonymous = ssl.create_default_context(cadata=lab.root_pem)
        # The mTLS handshake fails, so no route is reachable.
        assert is_tls_client_rejected(get_listening_port(gateway.mesh), anonymous)
        for name, route in list_authenticated_routes():
            path = fill_path_parameters(route.path)
            assert "{" not in path, f"add an example value for the parameter in {path}"
            asked += 1
            if name == "openapi.json":
                assert dashboard_harness.ask(route.method, path).status_code == 401, path
            elif name == "openapi-enroll.json":
                with open_https_client(get_listening_port(gateway.enroll), anonymous) as client:
                    assert client.ask(route.method, path).status in (401, 403), path
    assert asked > 40
    assert not dashboard_harness.broker.received_requests(ListMembers)
    assert not dashboard_harness.broker.received_requests(ListAudit)

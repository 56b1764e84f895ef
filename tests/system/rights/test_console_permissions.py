"""Check the console's listeners against permissions.md, with a real broker."""

import base64
import itertools
import os
import re
import ssl
from collections.abc import Callable, Iterator
from unittest.mock import Mock
from urllib.parse import urlsplit

import msgspec
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from broker.common.clock import wall_clock_s
from broker.wire.api import get_endpoint
from broker.wire.certificates.acme import CreateGuestEABCredentials
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.people.operator_names import OPERATOR_HEADER
from contrib.generate.openapi_files import apis_by_file_name
from tests.support.mesh.in_process_broker import PASSPHRASE
from tests.support.polling import eventually
from tests.support.workers.server_harness import HTTPResponse
from tests.system.rights.client import (
    ConnectionCache,
    HTTPClient,
    make_tcp_connector,
    make_unix_socket_connector,
    tls,
)
from tests.system.rights.mesh import (
    ClientIdentity,
    Mesh,
    generate_private_key,
    make_base64_csr,
    make_client_tls_context,
)
from tests.system.rights.permission_checks import (
    assert_permissions_match_table,
    diff_routes_against_table,
    get_response_error_code,
)
from tests.system.rights.permission_tables import (
    load_documented_permission_tables,
    parse_always_denied_callers,
)
from tests.system.rights.sample_requests import (
    fill_sample_path_parameters,
    format_route_label,
    make_sample_form_data,
    make_sample_request_body,
)
from workers.console.endpoints import build_route
from workers.console.metrics import MetricsHandler
from workers.console.sessions import SessionStore
from workers.console.site.service import DashboardSite
from workers.shared.httpserver.connection import ConnectionOrigin
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.routes import Route

SCOPES = ("read", "invite", "approve", "audit", "admin")
ANOTHER_UID = 4711
BAD_TOKENS = ("unknown token", "revoked token", "expired token")
SOURCES = (f"127.9.{number // 250}.{number % 250 + 1}" for number in itertools.count())
"""Each invalid token is sent from a new address to avoid the rate limit."""


class ConsoleCallers:
    """All kinds of console callers and their credentials."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh, self.node, self.last = mesh, mesh.atlas, ConnectionCache()
        self.origin = f"http://127.0.0.1:{self.node.dashboard}"
        self._credentials: dict[str, dict[str, str]] = {"no token": {}}
        self._browser_keys: dict[str, bytes] = {}
        self._certificates = self._create_certificates()
        for scope in SCOPES:
            self._credentials[f"{scope} token"] = self._create_token_headers(scope, scope)
        self._credentials["unknown token"] = {"Authorization": "Bearer cmt_" + "Z" * 43}
        self._credentials["revoked token"] = self._create_token_headers("revoked", "admin")
        mesh.send_admin_request("DELETE", "/v1/tokens/revoked")
        self._credentials["expired token"] = self._create_token_headers("ended", "admin", ttl_s=1)
        with HTTPClient(
            make_tcp_connector(self.node.dashboard), self._credentials["expired token"]
        ) as client:
            eventually(lambda: client.ask("GET", "/v1/node").status == 401)
        self._credentials["expired session"] = self._create_session_headers("admin")
        with HTTPClient(
            make_tcp_connector(self.node.dashboard), self._credentials["expired session"]
        ) as client:
            assert client.ask("POST", "/logout").status == 303

    def ask(self, caller: str, route: Route, path: str, body: object) -> HTTPResponse:
        """Send a request as this caller, over the local socket or the dashboard port."""
        local = {"owner": os.geteuid(), "root": 0, "unnamed": 0, "another user": ANOTHER_UID}
        if caller in local:
            self.node.caller = ConnectionOrigin(source=f"uid:{local[caller]}", uid=local[caller])
            headers = {} if caller == "unnamed" else {OPERATOR_HEADER: "ann"}
            client = self.last.get(
                caller,
                lambda: HTTPClient(make_unix_socket_connector(self.node.paths.api_socket), headers),
            )
            response = client.ask(route.method, path, body)
            self.node.caller = ConnectionOrigin(source="uid:0", uid=0)
            return response
        if caller.endswith("certificate"):
            return self._ask_with_certificate(caller, route, path, body)
        headers, source = self._get_caller_headers(caller), next(SOURCES)
        if format_route_label(route) == "POST /continuity" and isinstance(body, bytes):
            body += b"&browser_key=" + self._browser_keys.get(headers.get("Cookie", ""), b"")
        who = source if caller in BAD_TOKENS else headers
        client = self.last.get(
            who, lambda: HTTPClient(make_tcp_connector(self.node.dashboard, source), headers)
        )
        return client.ask(route.method, path, body)

    def _ask_with_certificate(
        self, caller: str, route: Route, path: str, body: object
    ) -> HTTPResponse:
        port = self.node.dashboard_https
        host = f"evil.example:{port}" if caller == "rebound certificate" else f"127.0.0.1:{port}"
        origin = "https://evil.example" if caller == "cross-site certificate" else f"https://{host}"
        if "{link}" in route.path:
            login = self.mesh.send_admin_request("POST", "/v1/dashboard/open", {"https": True})
            path = urlsplit(login["url"]).path
        if caller == "invite certificate" and isinstance(body, bytes):
            body = body.replace(b"gadget", b"gizmo")  # the invite session owns the guest gadget
        connect = tls(port, self._certificates[caller], "127.0.0.1", next(SOURCES))
        client = self.last.get(
            caller, lambda: HTTPClient(connect, {"Host": host, "Origin": origin})
        )
        return client.ask(route.method, path, body)

    def _create_certificates(self) -> dict[str, ssl.SSLContext]:
        mesh = self.mesh

        def issue(label: str, path: str, **fields: object) -> ssl.SSLContext:
            key = generate_private_key()
            body = {"csr": make_base64_csr(label, key), **fields}
            reply = mesh.send_admin_request("POST", path.format(label), body)
            issued = msgspec.convert(reply["issued"], IssuedCertificateChain)
            return ClientIdentity(issued, key, label, self.node.paths.home).context

        grant, guest = "/v1/dashboard/grants/{}", "/v1/guests/{}/certificate"
        contexts = {scope: issue(scope, grant, scopes=[scope]) for scope in SCOPES}
        contexts |= {
            name: issue(name, grant, scopes=["admin"]) for name in ("withdrawn", "revoked")
        }
        mesh.send_admin_request("POST", "/v1/dashboard/grants/withdrawn/withdraw", {})
        mesh.send_admin_request("POST", "/v1/guests/revoked/revoke", {"reason": "lost"})
        contexts |= {
            "guest": issue("phone", guest, use="client"),
            "reissued": issue("admin", guest),
            "member": mesh.primary.context,
            "no": make_client_tls_context(mesh.primary.issued.root),
            "cross-site": contexts["admin"],
            "rebound": contexts["admin"],
        }
        return {f"{name} certificate": context for name, context in contexts.items()}

    def discard_cached_login_session(self, caller: str) -> None:
        """Drop a caller's session after logout, so that the next request logs in again."""
        if caller.endswith("session"):
            del self._credentials[caller]

    def _get_caller_headers(self, caller: str) -> dict[str, str]:
        if caller == "another name":
            return {"Host": "evil.example", **self._credentials["admin token"]}
        if caller == "cross-site":
            return {**self._get_caller_headers("admin session"), "Origin": "http://127.0.0.1:1"}
        if caller not in self._credentials:
            self._credentials[caller] = self._create_session_headers(
                caller.removesuffix(" session")
            )
        return self._credentials[caller]

    def _create_token_headers(self, name: str, scope: str, ttl_s: int = 0) -> dict[str, str]:
        body = {"name": name, "scopes": [scope], "ttl_s": ttl_s}
        return {
            "Authorization": "Bearer "
            + self.mesh.send_admin_request("POST", "/v1/tokens", body)["token"]
        }

    def _create_session_headers(self, scope: str) -> dict[str, str]:
        with HTTPClient(make_tcp_connector(self.node.dashboard)) as client:
            login = client.ask("GET", self.create_login_link(scope))
        cookie = login.headers["Set-Cookie"].partition(";")[0]
        (self._browser_keys[cookie],) = re.findall(rb'"browser-key" content="(.+?)"', login.body)
        return {"Cookie": cookie, "Host": self.origin[len("http://") :], "Origin": self.origin}

    def create_login_link(self, scope: str = "admin") -> str:
        """Create a dashboard login link and return its path."""
        login = self.mesh.send_admin_request("POST", "/v1/dashboard/open", {"scopes": [scope]})
        return str(login["url"]).removeprefix(self.origin)


@pytest.fixture(scope="module")
def console_callers() -> Iterator[ConsoleCallers]:
    """Provide a shared mesh whose policy requires a named operator."""
    with Mesh.create() as mesh:
        mesh.send_admin_request("PUT", "/v1/ca/policy", {"patch": {"operator_required": True}})
        callers = ConsoleCallers(mesh)
        yield callers
        callers.last.close()


@pytest.mark.long
def test_admin_api_permissions_match_table(console_callers: ConsoleCallers) -> None:
    table = load_documented_permission_tables()["Local socket and dashboard port"]
    routes = {format_route_label(route): route for route in apis_by_file_name()["openapi.json"][1]}
    assert diff_routes_against_table(table, routes) == ([], [])

    def send_and_get_error_code(caller: str, row: str) -> str:
        route = routes[row]
        response = console_callers.ask(
            caller, route, fill_sample_path_parameters(route.path), make_sample_request_body(route)
        )
        if response.status < 400 and row in UNDO_ACTIONS:
            UNDO_ACTIONS[row](console_callers.mesh, response)
        return get_response_error_code(response)

    assert_permissions_match_table(table, send_and_get_error_code)


@pytest.mark.long
def test_dashboard_permissions_match_table(console_callers: ConsoleCallers) -> None:
    table = load_documented_permission_tables()["Dashboard pages"]
    site = DashboardSite(
        SessionStore(),
        console_callers.node.settings,
        console_callers.node.paths,
        apis_by_file_name()["openapi.json"][1],
        Mock(),
        Mock(),
    )
    routes = {format_route_label(route): route for route in site.routes()}
    assert diff_routes_against_table(table, routes) == ([], [])

    def send_and_get_error_code(caller: str, row: str) -> str:
        route = routes[row]
        path = (
            console_callers.create_login_link()
            if "{link}" in route.path
            else fill_sample_path_parameters(route.path)
        )
        response = console_callers.ask(
            caller, route, path, make_sample_form_data(route) if route.method == "POST" else None
        )
        if row == "POST /logout" and response.status < 400:
            console_callers.discard_cached_login_session(caller)
        return get_response_error_code(response)

    assert_permissions_match_table(table, send_and_get_error_code)


def test_api_token_with_invite_scope_can_access_only_guests_that_it_created(
    console_callers: ConsoleCallers,
) -> None:
    route = build_route(get_endpoint(CreateGuestEABCredentials))

    def invite(caller: str, label: str) -> int:
        path, body = f"/v1/guests/{label}/invitation", {"names": [f"{label}.home.arpa"]}
        return console_callers.ask(caller, route, path, body).status

    assert [invite("owner", "theirs"), invite("invite token", "theirs")] == [200, 403]
    callers = ("invite token", "invite token", "admin token")
    assert [invite(caller, "own") for caller in callers] == [200, 200, 200]


def test_metrics_port_needs_no_credentials(console_callers: ConsoleCallers) -> None:
    table = load_documented_permission_tables()["Metrics port"]
    routes = (*MetricsHandler().routes(), *HealthHandler().routes())
    assert diff_routes_against_table(table, [format_route_label(route) for route in routes]) == (
        [],
        [],
    )
    with HTTPClient(make_tcp_connector(console_callers.node.metrics)) as client:
        assert_permissions_match_table(
            table, lambda _caller, row: get_response_error_code(client.ask(*row.split()))
        )


@pytest.mark.long
def test_other_user_and_foreign_host_header_are_denied_on_every_route(
    console_callers: ConsoleCallers,
) -> None:
    expected = parse_always_denied_callers()
    for route in apis_by_file_name()["openapi.json"][1]:
        for listener, caller in (
            ("local socket", "another user"),
            ("dashboard port", "another name"),
        ):
            response = console_callers.ask(
                caller,
                route,
                fill_sample_path_parameters(route.path),
                make_sample_request_body(route),
            )
            assert get_response_error_code(response) == expected[listener, caller], (
                caller,
                route.path,
            )
    for caller in ("rebound certificate", "cross-site certificate"):
        for route in apis_by_file_name()["openapi.json"][1]:
            path, body = fill_sample_path_parameters(route.path), make_sample_request_body(route)
            code = get_response_error_code(console_callers.ask(caller, route, path, body))
            assert code == ("" if route.scope == "none" else expected["HTTPS dashboard", caller])
    with HTTPClient(
        make_tcp_connector(console_callers.node.metrics), {"Host": "evil.example"}
    ) as client:
        for path in ("/metrics", "/healthz", "/readyz"):
            assert (
                get_response_error_code(client.ask("GET", path))
                == expected["metrics port", "another name"]
            )


def _unlock_ca(mesh: Mesh, _response: HTTPResponse) -> None:
    mesh.send_admin_request("POST", "/v1/ca/unlock", {"passphrase": PASSPHRASE})


def _confirm_totp_rotation(mesh: Mesh, response: HTTPResponse) -> None:
    secret = base64.b32decode(response.json["totp_key"].replace(" ", ""))
    code = TOTP(secret, 6, hashes.SHA1(), 30).generate(wall_clock_s()).decode()
    mesh.send_admin_request("POST", "/v1/enrollment/totp/confirm", {"code": code})


UNDO_ACTIONS: dict[str, Callable[[Mesh, HTTPResponse], None]] = {
    "POST /v1/ca/lock": _unlock_ca,
    "POST /v1/enrollment/totp/rotate": _confirm_totp_rotation,
}
"""Actions that undo a successful request before the next caller sends it."""

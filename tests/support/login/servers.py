"""The real ACME server with a certificate from the mesh, and a provider that a test controls."""

import asyncio
import json
import secrets
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import requests
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from joserfc import jwk, jws

from broker.common.clock import wall_clock_s
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.loading import parse_settings
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.operator_csr import parse_operator_csr
from broker.server.rules.pki.profile import GuestProfile
from broker.wire.base import Request
from broker.wire.ids import Service
from tests.support.login.helpers import ALICE
from tests.support.mesh.in_process_broker import InProcessBroker, make_csr
from tests.support.workers.server_harness import get_listening_port
from tests.support.workers.tls_server_test_ca import (
    LeafAndKey,
    install_live_certificate,
    write_membership_file,
)
from workers.acme.service import ACMEServer
from workers.shared.httpserver.limits import HTTPServerLimits

TIMEOUT_S = 60


def get_root_pem(broker: InProcessBroker) -> str:
    return der_to_pem(broker.subsystems.authority.keys.issuer.root_der)


def issue_loopback_certificate(broker: InProcessBroker) -> LeafAndKey:
    """Return a server certificate for 127.0.0.1 from the mesh's CA."""
    issuer, key = broker.subsystems.authority.keys.issuer, ec.generate_private_key(ec.SECP256R1())
    period = (wall_clock_s() - 3_600, wall_clock_s() + 86_400)
    profile = GuestProfile(
        secrets.randbits(64) + 1, "", ("127.0.0.1",), *period, "a", "b", "server"
    )
    leaf = issuer.sign_guest_certificate(parse_operator_csr(make_csr("test", key=key)), profile)
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return LeafAndKey((der_to_pem(leaf) + der_to_pem(issuer.issuing_der)).encode(), pem, "", "")


def write_provider_certificate(broker: InProcessBroker, directory: Path) -> None:
    pair = issue_loopback_certificate(broker)
    (directory / "provider.crt").write_bytes(pair.chain)
    (directory / "provider.key").write_bytes(pair.key)


class LoginServer:
    """The ACME server in a thread. Assign `broker` to direct its requests to another node."""

    def __init__(
        self, broker: InProcessBroker, home: Path, loop: asyncio.AbstractEventLoop
    ) -> None:
        self.broker, self._loop, self.meter = broker, loop, MetricsRecorder()
        settings = parse_settings({"listen": {"acme": "127.0.0.1:0"}}, "test")
        self.paths = resolve_node_paths(home / "certmesh.toml", settings)
        self.paths.membership.parent.mkdir(parents=True, exist_ok=True)
        self.root = home / "root.pem"
        limits = HTTPServerLimits(requests_burst=100_000, arrivals_burst=100_000)

        async def create() -> ACMEServer:
            return ACMEServer(settings, self.paths, self, limits)

        self._server = self._run(create())
        self.renew_certificate()
        self.url = f"https://127.0.0.1:{get_listening_port(self._server.server)}"
        self._session = requests.Session()
        self._session.trust_env = False

    async def ask(self, request: Request, kind: type[Any], **_options: Any) -> Any:
        return self.broker.ask(Service.ACME, request, kind)

    def renew_certificate(self) -> None:
        """Trust only the broker's current root, and serve a certificate from it."""

        async def reload() -> None:
            self._server.reload_certificate_and_listeners()

        self.root.write_text(get_root_pem(self.broker))
        write_membership_file(self.paths, self.root.read_text())
        install_live_certificate(self.paths, issue_loopback_certificate(self.broker))
        self._run(reload())

    def send(self, path: str, body: bytes | dict[str, Any] | None = None) -> requests.Response:
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        method = "GET" if body is None else "POST"
        return self._session.request(
            method, self.url + path, data=data, verify=str(self.root), timeout=TIMEOUT_S
        )

    def close(self) -> None:
        self._session.close()
        self._run(self._server.close())

    def _run(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(TIMEOUT_S)


@contextmanager
def serve_login(broker: InProcessBroker, home: Path) -> Iterator[LoginServer]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="acme", daemon=True)
    thread.start()
    try:
        server = LoginServer(broker, home, loop)
        try:
            yield server
        finally:
            server.close()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(TIMEOUT_S)
        loop.close()


class FakeProvider:
    """Serves `documents` by path, and signs whatever tokens a test asks for.

    A document is JSON, or a status and headers, in which `{query}` stands for the request's.
    Requests wait while `is_responsive` is clear.
    """

    def __init__(self, issuer: str) -> None:
        self.issuer = issuer
        self.metadata = {
            "issuer": issuer,
            "jwks_uri": f"{issuer}/keys",
            "authorization_endpoint": f"{issuer}/auth",
            "token_endpoint": f"{issuer}/token",
            "device_authorization_endpoint": f"{issuer}/device",
            "scopes_supported": ["openid", "email", "groups"],
        }
        self.documents: dict[str, Any] = {
            "/.well-known/openid-configuration": self.metadata,
            "/auth": (302, {"Location": "/form"}),
            "/token": {"error": "invalid_grant"},
        }
        self.client_secret = ""
        self.requests: list[str] = []
        self.is_responsive = threading.Event()
        self.is_responsive.set()
        self.rotate_key()

    def rotate_key(self, key: Any = None) -> None:
        self.key = key or jwk.ECKey.generate_key("P-256", auto_kid=True)
        self.documents["/keys"] = {"keys": [self.key.as_dict(private=False)]}

    def make_claims(self, **changes: Any) -> dict[str, Any]:
        """Return alice's claims. None removes one."""
        claims = {
            "iss": self.issuer,
            "sub": "alice",
            "aud": "certmesh",
            "jti": secrets.token_hex(8),
            "iat": wall_clock_s(),
            "exp": wall_clock_s() + 3_600,
            "email": ALICE,
            "email_verified": True,
            "groups": ["ops"],
        }
        return {name: value for name, value in (claims | changes).items() if value is not None}

    def sign(self, header: dict[str, Any] | None = None, /, **changes: Any) -> str:
        header = {"alg": "ES256", "kid": self.key.kid, **(header or {})}
        payload = json.dumps(self.make_claims(**changes))
        return jws.serialize_compact(header, payload, self.key, algorithms=[header["alg"]])


@contextmanager
def serve_fake_provider(broker: InProcessBroker, directory: Path) -> Iterator[FakeProvider]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path, _, query = self.path.partition("?")
            provider.requests.append(path)
            provider.is_responsive.wait(TIMEOUT_S)
            document = provider.documents.get(path, (404, {}))
            form = dict(
                parse_qsl(self.rfile.read(int(self.headers["Content-Length"] or 0)).decode())
            )
            if form and form.get("client_secret", "") != provider.client_secret:
                document = {
                    "error": "invalid_request",
                    "error_description": "client_secret is missing.",
                }
            status, headers = document if isinstance(document, tuple) else (200, {})
            body = json.dumps(document).encode()
            self.send_response(status)
            for name, value in {**headers, "Content-Length": str(len(body))}.items():
                self.send_header(name, value.replace("{query}", query))
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET  # noqa: N815 (the base class's name)

        def log_message(self, *_arguments: Any) -> None:
            pass

    write_provider_certificate(broker, directory)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "provider.crt", directory / "provider.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.handle_error = lambda *_arguments: None  # a client that gave up
        provider = FakeProvider(f"https://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield provider
        finally:
            provider.is_responsive.set()
            server.shutdown()

"""The routes that `step` calls to bootstrap, to sign in, and to configure ssh.

Of a request for a certificate, only the token and the key are read. An error has the field
`message`, which is all that `step` prints.
"""

import base64
import hashlib
import re
import ssl
from collections.abc import Awaitable, Callable

import msgspec
from aiohttp import web

from broker.common.clock import wall_clock_s
from broker.common.errors import CSRRejectedError, ForbiddenError, NotFoundError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.runtime.version import get_installed_version
from broker.common.settings.sections import OutboundSettings
from broker.wire.base import Ack, Body
from broker.wire.node import NodeEndpoint
from broker.wire.people import login as wire
from broker.wire.people import ssh_formats
from workers.acme.login import id_token
from workers.acme.login.provider_keys import ProviderKeys
from workers.acme.primary_client import PrimaryClient
from workers.shared.httpserver.connection import make_response_with_default_headers
from workers.shared.httpserver.problem import HTTPError
from workers.shared.httpserver.routes import (
    JSON_TYPE,
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
)
from workers.shared.oidc import DISCOVERY_PATH

CREATED = 201
_PEM = re.compile(r"-----BEGIN [A-Z ]+-----([A-Za-z0-9+/=\s]+)-----END [A-Z ]+-----")

Answer = Callable[[HTTPRequest, wire.LoginView], Awaitable[object]]


class _SignBody(Body, frozen=True):
    ott: str
    csr: str


class _SSHSignBody(Body, frozen=True, rename="camel"):
    ott: str
    public_key: bytes
    cert_type: str = "user"


class _SSHConfigBody(Body, frozen=True):
    type: str = "user"


class _BastionBody(Body, frozen=True):
    hostname: str = ""


class StepAPI:
    """Answers `step`. `get_roots` returns the trusted root certificates in PEM format."""

    def __init__(
        self,
        paths: Paths,
        outbound: OutboundSettings,
        primary: PrimaryClient,
        get_roots: Callable[[], str],
    ) -> None:
        self._paths = paths
        self._outbound = outbound
        self._primary = primary
        self._get_roots = get_roots
        self._keys = ProviderKeys(paths, outbound, "")

    def routes(self) -> tuple[Route, ...]:
        return (
            _build_route("GET /health", _report_health),
            _build_route("GET /version", _report_version),
            _build_route("GET /root/{pin}", self._find_root),
            _build_route("GET /roots", self._list_roots),
            _build_route("POST /ssh/bastion", _name_no_bastion, _BastionBody),
            _build_route("GET /provisioners", _list_provisioners),
            _build_route("GET /ssh/roots", _list_ssh_ca_keys),
            _build_route("POST /ssh/config", _build_ssh_config, _SSHConfigBody),
            _build_route("POST /ssh/sign", self._sign_ssh_key, _SSHSignBody, CREATED),
            _build_route("POST /sign", self._sign_csr, _SignBody, CREATED),
        )

    async def _list_roots(self, _request: HTTPRequest, _view: wire.LoginView) -> object:
        return {"crts": [f"{match[0]}\n" for match in _PEM.finditer(self._get_roots())]}

    async def _find_root(self, request: HTTPRequest, _view: wire.LoginView) -> object:
        for root in map(base64.b64decode, _PEM.findall(self._get_roots())):
            if hashlib.sha256(root).hexdigest() == request.parameters["pin"]:
                return {"ca": ssl.DER_cert_to_PEM_cert(root)}
        raise ForbiddenError(
            "this CA has no root with that fingerprint",
            hint="ask an administrator for the current one, which certmesh login show prints",
        )

    async def _sign_ssh_key(self, request: HTTPRequest, view: wire.LoginView) -> object:
        body = request.get_typed_body(_SSHSignBody)
        _require_user(body.cert_type)
        claims = await self._verify(body.ott, view)
        order = wire.SignIn(claims, "ssh-login", body.public_key)
        return {"crt": (await self._primary.request(order, wire.SignedIn)).certificate}

    async def _sign_csr(self, request: HTTPRequest, view: wire.LoginView) -> object:
        body = request.get_typed_body(_SignBody)
        claims = await self._verify(body.ott, view)
        try:
            (csr,) = map(base64.b64decode, _PEM.findall(body.csr))
        except ValueError:
            raise CSRRejectedError("the request must have one CSR in PEM format") from None
        issued = await self._primary.request(wire.SignIn(claims, "login", csr), wire.SignedIn)
        leaf, issuing = map(ssl.DER_cert_to_PEM_cert, (issued.certificate, issued.issuing))
        return {"crt": leaf, "ca": issuing, "certChain": (leaf, issuing)}

    async def _verify(self, text: str, view: wire.LoginView) -> wire.VerifiedClaims:
        assert view.config is not None
        token = id_token.parse(text)
        if self._keys.issuer != view.config.issuer:
            self._keys = ProviderKeys(self._paths, self._outbound, view.config.issuer)
        await self._keys.verify(token)
        return id_token.check_claims(token, view.config, wall_clock_s())


def _build_route(
    name: str, answer: Answer, body: type[Body] | None = None, status: int = 200
) -> Route:
    async def serve(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        view = await broker.ask(wire.GetLogin(), wire.LoginView)
        if view.config is None:
            raise ForbiddenError(
                "sign-in is not enabled on this CA",
                hint="an administrator can run: certmesh login enable",
            )
        return HTTPResponse(msgspec.json.encode(await answer(request, view)), status)

    method, path = name.split()
    return Route(
        method=method, path=path, summary="", reply=Ack, body=body, serve=serve, scope="none"
    )


async def _name_no_bastion(request: HTTPRequest, _view: wire.LoginView) -> object:
    """Have `step ssh proxycommand` connect directly, without saying whether the host exists."""
    return {"hostname": request.get_typed_body(_BastionBody).hostname}


async def _report_health(_request: HTTPRequest, view: wire.LoginView) -> object:
    if view.locked:
        raise UnavailableError(
            "the CA key is locked", hint="an administrator can run: certmesh ca unlock"
        )
    return {"status": "ok"}


async def _report_version(_request: HTTPRequest, _view: wire.LoginView) -> object:
    return {"version": f"certmesh {get_installed_version()}"}


async def _list_provisioners(_request: HTTPRequest, view: wire.LoginView) -> object:
    assert view.config is not None
    provisioner = {
        "type": "OIDC",
        "name": "certmesh",
        "clientID": view.config.client_id,
        "clientSecret": view.config.client_secret,
        "configurationEndpoint": view.config.issuer.rstrip("/") + DISCOVERY_PATH,
        "listenAddress": wire.LISTEN_ADDRESS,
        "scopes": view.config.scopes,
        "claims": {"enableSSHCA": True},
    }
    return {"provisioners": [provisioner], "nextCursor": ""}


async def _list_ssh_ca_keys(_request: HTTPRequest, view: wire.LoginView) -> object:
    def encode(key: str) -> str:
        return ssh_formats.format_ssh_ca_public_key(key).split()[1]

    return {
        "userKey": [encode(ca.user_ca) for ca in view.anchors.authorities],
        "hostKey": [encode(ca.host_ca) for ca in view.anchors.authorities],
    }


async def _build_ssh_config(request: HTTPRequest, view: wire.LoginView) -> object:
    """Have ssh trust the host CAs. `step` replaces its earlier snippet and keeps other lines."""
    _require_user(request.get_typed_body(_SSHConfigBody).type)
    snippet = {
        "name": "known_hosts",
        "type": "snippet",
        "path": "~/.ssh/known_hosts",
        "comment": "#",
        "content": ssh_formats.format_known_hosts(view.anchors).encode(),
    }
    return {"userTemplates": [snippet]}


def _require_user(kind: str) -> None:
    if kind not in {"", "user"}:
        raise ForbiddenError(
            "sign-in is only for people",
            hint="for a host's certificate, on that host: sudo certmesh ssh enable",
        )


def render_error(
    failure: HTTPError, request_id: str, _primary: NodeEndpoint | None
) -> web.Response:
    error = failure.error
    message = f"{error.detail}; {error.hint}" if error.hint else error.detail
    if isinstance(error, NotFoundError):  # only an unknown path raises this
        message = (
            "this CA does not support that command; to renew a certificate, sign in again; to "
            "revoke one, an administrator can run: certmesh cert revoke SERIAL"
        )
    body = {"status": failure.status, "code": error.code.value, "message": message}
    response = make_response_with_default_headers(
        msgspec.json.encode(body), failure.status, JSON_TYPE, request_id
    )
    response.headers.update(failure.headers)
    if failure.close:
        response.force_close()
    return response

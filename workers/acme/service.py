"""The ACME HTTPS server: its routes, certificate reloading and response nonces."""

import secrets
import ssl
from collections.abc import Awaitable, Callable
from functools import cached_property

import msgspec
from aiohttp import web
from cryptography import x509

from broker.common.certfiles.x509_fields import get_sans
from broker.common.clock import boottime_ms
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Body
from broker.wire.certificates.acme import ACMEAccountRequirements, GetACMERequirements
from broker.wire.node import NodeEndpoint
from workers.acme.accounts import AccountHandler
from workers.acme.authentication import JWSVerifier, VerifiedJWS
from workers.acme.logic import resources
from workers.acme.logic.nonces import NonceStore
from workers.acme.logic.problems import build_acme_problem_response
from workers.acme.logic.urls import BASE, BaseURL, build_base_url_from_host_header
from workers.acme.orders import PEM_CHAIN, OrderHandler
from workers.acme.primary_client import PrimaryClient
from workers.shared.certificates.listener_chain import get_tls_listener_chain_path
from workers.shared.httpserver import routes, tls
from workers.shared.httpserver.connection import make_response_with_default_headers
from workers.shared.httpserver.dispatch import RequestDispatcher, identify_caller_by_address
from workers.shared.httpserver.health import HealthHandler
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.listener import (
    explain_listen_error,
    open_tcp_listener,
    parse_host_and_port,
)
from workers.shared.httpserver.problem import PROBLEM_TYPE, HTTPError
from workers.shared.httpserver.server import HTTPServer
from workers.shared.peers.primary_relay import PrimaryRelay

NO_CONTENT = 204
NONCE_BYTES = 16
STEP_PATHS = frozenset(
    {"health", "provisioners", "root", "roots", "sign", "ssh", "version"}
    | {"federation", "rekey", "renew", "revoke"}
)
"""The first path segments that the `step` CLI requests. It gets an error for the second set."""

SignedHandler = Callable[[routes.HTTPRequest, VerifiedJWS], Awaitable[routes.HTTPResponse]]


class RawBody(Body, frozen=True):
    """An undecoded request body."""

    content: bytes


class ACMEServer:
    """The ACME server of one node."""

    def __init__(
        self,
        settings: Settings,
        paths: Paths,
        broker: routes.BrokerRequester,
        limits: HTTPServerLimits,
    ) -> None:
        self._address = settings.listen.acme
        self._port = parse_host_and_port(self._address)[1]  # fail at startup if invalid
        self._public_url = settings.acme.url.rstrip("/")
        self._paths = paths
        self._outbound = settings.outbound
        self._broker = broker
        self._limits = limits
        self._material: tls.TLSMaterial | None = None
        self._names: frozenset[str] = frozenset()
        self._nonces = NonceStore(lambda: secrets.token_urlsafe(NONCE_BYTES))
        self._relay = PrimaryRelay(paths)
        primary = self._primary = PrimaryClient(broker, self._relay)
        self._verifier = JWSVerifier(primary, self._nonces)
        table = routes.RouteTable(self._build_routes(primary) + HealthHandler().routes())
        self._dispatcher = RequestDispatcher(
            table,
            broker,
            identify_caller_by_address,
            limits,
            render_error=_build_acme_error_response,
        )
        self.server = HTTPServer("acme", self._serve, limits, meter=broker.meter)

    @property
    def is_open(self) -> bool:
        """Whether the server is accepting connections."""
        return self.server.is_open

    def reload_certificate_and_listeners(self) -> None:
        """Reload the certificate if it changed, and start listening if necessary.

        Raises:
            UnavailableError: The certificate or port is unavailable. An open listener is
                unaffected.
        """
        material = tls.load_tls_material(self._paths)
        if material != self._material:
            with tls.translate_certificate_load_errors(material):
                context = _build_tls_context(material)
                self._names = _read_server_certificate_sans(material)
            self._material = material
            if self.server.is_open:
                self.server.swap_tls_context(context)
                version = material.directory.name
                log(EventName.LISTENER_RELOADED, listener=self.server.name, version=version)
        if not self.server.is_open:
            with tls.translate_certificate_load_errors(material):
                self._open_listener(_build_tls_context(material), material.directory.name)

    async def close(self) -> None:
        """Finish the requests in flight and close the server."""
        await self.server.close()
        self._relay.close()

    def _open_listener(self, context: ssl.SSLContext, version: str) -> None:
        try:
            listener = open_tcp_listener(self._address, self._limits.backlog, shared=False)
        except OSError as error:
            raise explain_listen_error(self._address, error, "listen.acme") from None
        self.server.open(listener, context)
        log(
            EventName.LISTENER_OPENED,
            listener=self.server.name,
            address=self._address,
            version=version,
        )

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request. Every ACME response, even an error, gets a nonce and a link."""
        if request.rel_url.raw_path[1:].partition("/")[0] in STEP_PATHS:
            return await self._step_dispatcher.handle_request(request)
        response = await self._dispatcher.handle_request(request)
        base_url = self._list_base_urls(request.headers.get("Host", ""))[0]
        response.headers["Replay-Nonce"] = self._nonces.issue(boottime_ms())
        response.headers.add("Link", f'<{base_url.url("directory")}>;rel="index"')
        return response

    @cached_property
    def _step_dispatcher(self) -> RequestDispatcher:
        """Serves sign-ins. With its own limit on requests, a slow provider cannot hold up ACME."""
        from workers.acme.login import step_api  # noqa: PLC0415 (joserfc and requests take memory)

        api = step_api.StepAPI(
            self._paths,
            self._outbound,
            self._primary,
            lambda: self._material.root_pem if self._material else "",
        )
        return RequestDispatcher(
            routes.RouteTable(api.routes()),
            self._broker,
            identify_caller_by_address,
            self._limits,
            render_error=step_api.render_error,
        )

    def _list_base_urls(self, host: str) -> tuple[BaseURL, ...]:
        """Return the URLs by which a client may address this server, the advertised one first."""
        direct = build_base_url_from_host_header(host, self._names, self._port)
        return (BaseURL(self._public_url), direct) if self._public_url else (direct,)

    def _build_routes(self, primary: PrimaryClient) -> tuple[routes.Route, ...]:
        accounts = AccountHandler(primary, self._verifier)
        orders = OrderHandler(primary, self._verifier)
        signed = (
            (
                "directory",
                "Get the directory.",
                self._wrap_handler_for_post_as_get(self._serve_directory),
            ),
            ("new-nonce", "Get a nonce.", self._wrap_handler_for_post_as_get(_serve_new_nonce)),
            ("new-account", "Create or look up an account.", accounts.create_or_find_account),
            ("account/{account}", "Get or update an account.", accounts.get_or_update_account),
            ("account/{account}/orders", "List an account's orders.", accounts.list_orders),
            ("key-change", "Change an account's key.", accounts.change_account_key),
            ("new-order", "Create an order.", orders.create_order),
            ("order/{order}", "Get an order.", orders.get_order),
            (
                "order/{order}/finalize",
                "Submit the CSR and issue the certificate.",
                orders.finalize_order,
            ),
            (
                "authz/{name}",
                "Get or deactivate an authorization.",
                orders.get_or_deactivate_authorization,
            ),
            ("challenge/{name}", "Get or start a challenge.", orders.challenge),
            ("cert/{order}", "Download the certificate chain.", orders.certificate),
            ("cert/{order}/{form}", "Download the alternate chain.", orders.certificate),
            ("revoke-cert", "Revoke a certificate.", orders.revoke),
        )
        unsigned = (
            ("", "Get the directory.", self._serve_directory),
            ("/", "Get the directory.", self._serve_directory),
            ("/directory", "Get the directory.", self._serve_directory),
            ("/directory/", "Get the directory.", self._serve_directory),
            ("/new-nonce", "Get a nonce.", _serve_new_nonce),
            (
                "/ca.pem",
                "Download the root certificate; verify its fingerprint.",
                self._serve_root_certificate,
            ),
            (
                "/renewal-info/{certificate}",
                "Get a certificate's renewal window.",
                orders.get_renewal_info,
            ),
        )
        return (
            *(
                _build_unauthenticated_route("GET", f"{BASE}{path}", summary, handler)
                for path, summary, handler in unsigned
            ),
            *(
                self._build_jws_verified_route(f"{BASE}/{path}", text, handler)
                for path, text, handler in signed
            ),
        )

    def _wrap_handler_for_post_as_get(self, serve: routes.Serve) -> SignedHandler:
        """Return a handler that answers a signed request like a GET (RFC 8555, 6.3)."""

        async def handle(request: routes.HTTPRequest, signed: VerifiedJWS) -> routes.HTTPResponse:
            if signed.account_id:
                await self._verifier.load_valid_account(signed)
            return await serve(request, self._broker)

        return handle

    def _build_jws_verified_route(
        self, path: str, summary: str, handler: SignedHandler
    ) -> routes.Route:
        async def serve(
            request: routes.HTTPRequest, _broker: routes.BrokerRequester
        ) -> routes.HTTPResponse:
            raw = request.get_typed_body(RawBody).content
            base_urls = self._list_base_urls(request.head.host)
            return await handler(
                request, await self._verifier.verify_request(request, base_urls, raw)
            )

        return routes.Route(
            method="POST",
            path=path,
            summary=summary,
            reply=RawBody,
            body=RawBody,
            decode=lambda raw, _kind: RawBody(raw),
            serve=serve,
            scope="none",
        )

    async def _serve_directory(
        self, request: routes.HTTPRequest, broker: routes.BrokerRequester
    ) -> routes.HTTPResponse:
        requirements = await broker.ask(GetACMERequirements(), ACMEAccountRequirements)
        content = resources.build_directory_object(
            self._list_base_urls(request.head.host)[0], invited=requirements.invited
        )
        return routes.HTTPResponse(msgspec.json.encode(content))

    async def _serve_root_certificate(
        self, _request: routes.HTTPRequest, _broker: routes.BrokerRequester
    ) -> routes.HTTPResponse:
        assert self._material is not None, "loaded before the listener opens"
        return routes.HTTPResponse(self._material.root_pem.encode(), content_type=PEM_CHAIN)


def _build_tls_context(material: tls.TLSMaterial) -> ssl.SSLContext:
    """Build the ACME server's TLS context, with the cross-certificates in its chain.

    A client may trust only a previous or an imported root.
    """
    return tls.build_server_tls_context(material, ssl.TLSVersion.TLSv1_2, cross_signed=True)


def _build_unauthenticated_route(
    method: str, path: str, summary: str, serve: routes.Serve
) -> routes.Route:
    return routes.Route(
        method=method, path=path, summary=summary, reply=RawBody, serve=serve, scope="none"
    )


async def _serve_new_nonce(
    request: routes.HTTPRequest, _broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    return routes.HTTPResponse(b"", 200 if request.head.method == "HEAD" else NO_CONTENT)


def _build_acme_error_response(
    http_error: HTTPError, request_id: str, _primary: NodeEndpoint | None
) -> web.Response:
    problem = build_acme_problem_response(http_error)
    response = make_response_with_default_headers(
        problem.body, problem.status, PROBLEM_TYPE, request_id
    )
    response.headers.update(problem.headers)
    if http_error.close:
        response.force_close()
    return response


def _read_server_certificate_sans(material: tls.TLSMaterial) -> frozenset[str]:
    """Return the SANs of the certificate that this server presents."""
    chain = x509.load_pem_x509_certificates(
        get_tls_listener_chain_path(material.directory).read_bytes()
    )
    return frozenset(get_sans(chain[0]))

"""The listener of the trust page. It has its own routes and limits, and no authentication.

However many requests arrive, the broker is asked at most once per `REFRESH_MS`, except for OCSP.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from aiohttp import hdrs, web
from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.common.display import login_text
from broker.common.errors import MeshError, NotFoundError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack
from broker.wire.certificates.acme import ACMEEndpointsView, GetACMEEndpoints
from broker.wire.people.login import GetLogin, LoginView
from workers.gateway.request_rules import NOT_MODIFIED
from workers.gateway.trust_page.ocsp_routes import build_ocsp_routes
from workers.shared.httpserver.dispatch import IdentifyCaller, RequestDispatcher
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.problem import HTTPError
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    Route,
    RouteTable,
)
from workers.shared.httpserver.server import HTTPServer
from workers.shared.httpserver.trust_cache import CACertificateAndCRLCache
from workers.shared.trust_page.notice import render_notice

if TYPE_CHECKING:
    from workers.shared.trust_page.content import TrustPageContent

REFRESH_MS = 1_000
CONNECTIONS_MAX = 128
PER_SOURCE_MAX = 32
KEEPALIVE_S = 5.0
FILE_ROUTES = {
    "/root.crt": "Download the root certificate as DER.",
    "/root.pem": "Download the root certificate as PEM.",
    "/root.mobileconfig": "Download the root certificate as an Apple profile.",
    "/next/{file}": "Download the new root, between the start and the finish of a rollover.",
    "/previous/{file}": "Download the old root, after a rollover's finish and until it retires.",
    "/crl/{file}": "Download KEYID.crl, the DER CRL of the CA with that subject key identifier.",
}


class TrustPage:
    """Serves the public root download page, the root certificates and the CRLs from a cache."""

    def __init__(self, settings: Settings, paths: Paths) -> None:
        self._settings = settings
        self._paths = paths
        self._trust = CACertificateAndCRLCache()
        self._content: TrustPageContent | None = None
        self._refresh_at_ms = 0
        self._refreshing = asyncio.Lock()

    def routes(self) -> tuple[Route, ...]:
        summary = "Show how to install the root certificate."
        page = Route(method="GET", path="/", summary=summary, reply=Ack, serve=self._serve_page)
        files = (
            Route(method="GET", path=path, summary=summary, reply=Ack, serve=self._serve_file)
            for path, summary in FILE_ROUTES.items()
        )
        ocsp = build_ocsp_routes(self._settings) if self._settings.ocsp.enabled else ()
        return (page, *files, *ocsp)

    async def _serve_page(self, request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        return (await self._get_content(broker)).get_page(request.head.agent, request.head.host)

    async def _serve_file(self, request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        response = (await self._get_content(broker)).files.get(request.head.target)
        if response is None:
            raise NotFoundError("no such file")
        if request.etag.removeprefix("W/") == response.headers["ETag"]:
            return replace(response, body=b"", status=NOT_MODIFIED)
        return response

    async def _get_content(self, broker: BrokerRequester) -> TrustPageContent:
        """Return the current content, or the last known content while the broker is down."""
        async with self._refreshing:
            if boottime_ms() >= self._refresh_at_ms:
                try:
                    await self._refresh(broker)
                except MeshError:
                    pass  # its detail may name local paths, which anonymous clients must not see
                finally:
                    self._refresh_at_ms = boottime_ms() + REFRESH_MS
        if self._content is None:
            raise UnavailableError("this node is not ready yet", hint="retry in a moment")
        return self._content

    async def _refresh(self, broker: BrokerRequester) -> None:
        # Importing cryptography and Jinja takes memory, so wait for the first visitor.
        from workers.shared.trust_page.content import TrustPageContent, load_inputs  # noqa: PLC0415

        source = load_inputs(self._settings, self._paths, await self._trust.read(broker))
        if source is None:
            return
        source = replace(source, laptop_commands=await _fetch_laptop_commands(broker))
        if self._content is None or self._content.source != source:
            self._content = TrustPageContent(source)


async def _fetch_laptop_commands(broker: BrokerRequester) -> tuple[str, ...]:
    """Return the commands that set up sign-in. Only a key holder knows them."""
    with contextlib.suppress(MeshError):
        if (login := await broker.ask(GetLogin(), LoginView)).config is not None:
            endpoints = await broker.ask(GetACMEEndpoints(), ACMEEndpointsView)
            return login_text.list_laptop_commands(endpoints, login.pin)
    return ()


def build_trust_page_server(
    page: TrustPage, broker: BrokerRequester, identify: IdentifyCaller, limits: HTTPServerLimits
) -> HTTPServer:
    """Return the HTTP server for the root download page, with tighter limits than `limits`.

    `limits` are those of the gateway's other ports.
    """
    limits = replace(
        limits,
        connections=min(limits.connections, CONNECTIONS_MAX),
        per_source=min(limits.per_source, PER_SOURCE_MAX),
        # OCSP clients connect for each request, and there is no handshake to pay for.
        arrivals_burst=limits.requests_burst,
        arrivals_every_ms=limits.requests_every_ms,
        body_bytes=0,
        keepalive_s=KEEPALIVE_S,
    )
    common = (RouteTable(page.routes()), broker, identify, limits)
    for_programs = RequestDispatcher(*common)
    for_browsers = RequestDispatcher(*common, render_error=_render_error_page)

    async def serve(request: web.BaseRequest) -> web.StreamResponse:
        is_browser = "text/html" in request.headers.get(hdrs.ACCEPT, "")
        return await (for_browsers if is_browser else for_programs).handle_request(request)

    return HTTPServer("http", serve, limits, meter=broker.meter)


def _render_error_page(error: HTTPError, request_id: str, _primary: object) -> web.Response:
    if isinstance(error.error, NotFoundError):
        advice = 'Check the address, or see <a href="/">how to trust this network\'s sites</a>.'
        return render_notice(error, request_id, "Page not found", advice)
    return render_notice(error, request_id, "This page is not available", "Try again in a moment.")

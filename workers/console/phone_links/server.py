"""The open links, and the plain HTTP port that serves them.

A phone may not trust the root yet. The file's generated password protects the key, and is shown
only to the operator.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Container

from aiohttp import web
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.errors import BusyError, MeshError, NotFoundError, UnavailableError
from broker.common.host.trust_page import build_plain_url
from broker.common.runtime.paths import Paths
from broker.common.settings import advertised_addresses
from broker.common.settings.sections import Settings
from broker.common.units import UnixSeconds
from broker.wire.base import Ack
from broker.wire.certificates.phone_link import (
    LINK_TTL_S,
    CreatePhoneLinkBody,
    LinkedRoot,
    PhoneLink,
)
from broker.wire.command_spans import pack
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply, GetCACertificatesAndCRLs
from workers.console.listen import start_http_server_on_port
from workers.console.phone_links import site_links
from workers.console.phone_links.handover import Handover, RevokedLinkError
from workers.console.phone_links.link import Link, OpenLink, add_error
from workers.shared.httpserver.dispatch import RequestDispatcher, identify_caller_by_address
from workers.shared.httpserver.limits import HTTPServerLimits
from workers.shared.httpserver.problem import HTTPError
from workers.shared.httpserver.routes import (
    BrokerRequester,
    Caller,
    HTTPRequest,
    HTTPResponse,
    Route,
    RouteTable,
)
from workers.shared.httpserver.server import HTTPServer
from workers.shared.trust_page.content import TrustPageContent, load_inputs
from workers.shared.trust_page.notice import render_notice

WAITING_MAX = 16
SPENT_MAX = 48
"""Links that were used or revoked, and are still on the port. Beyond this, the oldest closes."""
KEPT_MAX = 64
ADDRESSES_MAX = 4
SECRET_BYTES = 16
LIMITS = HTTPServerLimits(body_bytes=0, per_source=8, connections=32, keepalive_s=5, drain_s=1)


class PhoneLinks:
    """Creates, serves and closes links. The port is open only while a link is."""

    def __init__(self, settings: Settings, paths: Paths, broker: BrokerRequester) -> None:
        self._settings = settings
        self._paths = paths
        self._broker = broker
        self._links: dict[str, Link] = {}
        self._timers: dict[str, asyncio.Task[None]] = {}
        self._lock = asyncio.Lock()
        routes = [
            Route(method="GET", path=path, summary="", reply=Ack, serve=self._serve)
            for path in ("/{secret}/", "/{secret}/{file}", "/{secret}/{root}/{file}")
        ]
        dispatcher = RequestDispatcher(
            RouteTable(routes), broker, identify_caller_by_address, LIMITS, render_error=_refuse
        )
        self._server = HTTPServer("link", dispatcher.handle_request, LIMITS, meter=broker.meter)

    async def create(self, body: CreatePhoneLinkBody, caller: Caller) -> PhoneLink:
        """Open a link. If the port cannot be opened, nothing is issued."""
        async with self._lock:
            await self._require_room()
            try:
                link = await self._open(body, caller)
            finally:
                await self._close_port_if_unused()
        for link_id in [one for one in self._timers if not self._links[one].is_waiting][
            :-SPENT_MAX
        ]:
            await self.end(link_id)
        for link_id in [one for one in self._links if one not in self._timers][:-KEPT_MAX]:
            del self._links[link_id]
        return link.view

    async def get(self, link_id: str, caller: Caller) -> PhoneLink:
        """Return a link, with its address and password, to the login that made it."""
        link = self._links.get(link_id)
        if link is None or not link.is_made_by(caller):
            raise NotFoundError(
                "only the login that made a link can show it, and only until it expires",
                hint="use that login, or make a new link",
            )
        await link.check_revocation()
        return link.describe()

    async def list_open(
        self, caller: Caller, labels: Container[str] | None = None
    ) -> list[OpenLink]:
        """Return the links that work, for all devices or for those with these labels."""
        links = [one for one in self._links.values() if labels is None or one.view.label in labels]
        for link in links:
            await link.check_revocation()
        return [link.summarize(caller) for link in links if link.works]

    async def end(self, link_id: str, operator: str = "") -> None:
        """Close a link if it is open, and forget its key and password.

        `operator` closes it, if that is not its maker.
        """
        if (link := self._links.get(link_id)) is None:
            return
        async with self._lock:
            timer = self._timers.pop(link_id, None)
            if timer is not None and timer is not asyncio.current_task():
                timer.cancel()
            handover = link.handover
            link.handover = None
            link.secret = ""
            link.view = replace(link.view, url="", password="")
            await self._close_port_if_unused()
        if handover is not None:
            with contextlib.suppress(MeshError):  # nobody has the key of what remains valid
                await handover.discard(operator or link.maker.operator)

    async def close(self) -> None:
        await asyncio.gather(*map(self.end, list(self._timers)))

    async def _require_room(self) -> None:
        waiting = [link for link in self._links.values() if link.is_waiting]
        if len(waiting) < WAITING_MAX:
            return
        for link in waiting:
            await link.check_revocation()
        if all(link.is_waiting for link in waiting):
            raise BusyError(
                f"{WAITING_MAX} links are open and have not been used",
                hint="close one on the dashboard's Add a person page, "
                "or wait until one is used or expires",
            )

    async def _open(self, body: CreatePhoneLinkBody, caller: Caller) -> Link:
        listen = self._settings.listen
        if not self._server.is_open:
            host, _ = advertised_addresses.split_host_and_port(listen.enroll or listen.mesh)
            address = advertised_addresses.join_host_port(host or "::", listen.link_port)
            start_http_server_on_port(self._server, address, "listen.link_port")
        url = await asyncio.to_thread(build_plain_url, self._settings, self._server.address)
        trust = await self._broker.ask(GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
        if (inputs := load_inputs(self._settings, self._paths, trust)) is None:
            raise UnavailableError("this node is not ready yet", hint="retry in a moment")
        page = TrustPageContent(inputs)
        is_root_optional = body.is_root_optional or await site_links.are_all_public(self._broker)
        secret = secrets.token_urlsafe(SECRET_BYTES)
        handover = await Handover.prepare(self._broker, body, caller)
        view = PhoneLink(
            link_id=secrets.token_hex(SECRET_BYTES),
            label=body.label,
            url=f"{url}{secret}/",
            password=handover.password,
            roots=tuple(LinkedRoot(one.sha256, one.sha1) for one in page.list_fingerprints()),
            expires_at=UnixSeconds(wall_clock_s() + LINK_TTL_S),
            earlier_until=handover.earlier_until,
            person=body.person,
        )
        link = Link(
            view=_add_certificate(view, handover),
            maker=caller,
            secret=secret,
            handover=handover,
            page=page,
            is_root_optional=is_root_optional,
        )
        self._links[view.link_id] = link
        self._timers[view.link_id] = asyncio.create_task(self._expire(view.link_id))
        return link

    async def _expire(self, link_id: str) -> None:
        await asyncio.sleep(LINK_TTL_S)
        await self._links[link_id].check_revocation()
        await self.end(link_id)

    async def _close_port_if_unused(self) -> None:
        if not self._timers:
            await self._server.close()

    async def _serve(self, request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        given, _, path = request.head.target[1:].partition("/")
        link = self._find_by_secret(given)
        await link.check_revocation()
        if link.revocation is not None:
            raise link.revocation.with_traceback(None)
        if not path:
            return await self._show_page(link, request)
        if link.handover and path == f"{link.view.label}.p12":
            return await _send_file(link, link.handover, request)
        if response := link.page.files.get(f"/{path}"):
            return response
        raise NotFoundError("no such file")

    def _find_by_secret(self, given: str) -> Link:
        for link in self._links.values():
            if link.handover and secrets.compare_digest(given.encode(), link.secret.encode()):
                return link
        raise NotFoundError("no such link")

    async def _show_page(self, link: Link, request: HTTPRequest) -> HTTPResponse:
        sites = []
        with contextlib.suppress(MeshError):  # the steps are of use without the sites
            sites = await site_links.list_urls(self._broker, link.view.label)
        return link.page.get_link_page(
            request.head.agent, link.view.label, sites, is_root_optional=link.is_root_optional
        )


async def _send_file(link: Link, handover: Handover, request: HTTPRequest) -> HTTPResponse:
    content = b""
    if request.head.method == "GET":
        try:
            content = await handover.fetch_file()
        except MeshError as error:
            link.view = add_error(link.view, error)
            raise
        sent_to = tuple(dict.fromkeys((*link.view.sent_to, request.caller.source)))[:ADDRESSES_MAX]
        link.view = replace(
            _add_certificate(link.view, handover), sent_to=sent_to, **pack(error="")
        )
    headers = {"Content-Disposition": f'attachment; filename="{link.view.label}.p12"'}
    return HTTPResponse(content, content_type="application/x-pkcs12", headers=headers)


def _add_certificate(view: PhoneLink, handover: Handover) -> PhoneLink:
    issued = handover.issued
    if issued is None:
        return view
    view = replace(view, problems=handover.problems, sites=handover.sites)
    return replace(view, serial=issued.serial, not_after=issued.not_after)


def _refuse(error: HTTPError, request_id: str, _primary: object) -> web.Response:
    """The cause is for the operator, and not for an anonymous visitor."""
    heading = "This link has expired, or does not work"
    advice = "Ask the person who gave it to you for a new one."
    if isinstance(error.error, RevokedLinkError):
        heading = "This link no longer works"
        advice = "Its access has been ended, so install nothing. Ask the person who gave it to you."
    response = render_notice(error, request_id, heading, advice)
    response.force_close()
    return response

"""The page of one service: whether it works, who gets in, and what has happened to it."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from broker.common.display import site_visit
from broker.common.errors import NotFoundError, NotPrimaryError
from broker.common.units import BACKDATE_S
from broker.wire.base import Ack
from broker.wire.certificates.guests import GetGuest, GuestCertificate, GuestView
from broker.wire.certificates.service_page import (
    BYPASSED_DETAIL,
    GetService,
    RequestServiceRenewal,
    ServiceView,
)
from workers.console.site import site_lists
from workers.console.site.page_spec import Content, DashboardPageSpec, EmptyForm
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    validate_request,
)

HISTORY_MAX = 12


class HistoryEntry(NamedTuple):
    at: int
    text: str
    tone: str
    serial: str = ""


def _parse_name(request: HTTPRequest) -> GetService:
    label, _, host = request.parameters["name"].partition("@")
    if not host:
        raise NotFoundError("no such service", hint="choose one on the Services page")
    name = GetService(host, label)
    validate_request(name)
    return name


async def _show(request: HTTPRequest, broker: BrokerRequester) -> Content:
    view = await broker.ask(_parse_name(request), ServiceView)
    grant = None
    if not view.deployment.source:
        with suppress(NotFoundError, NotPrimaryError):  # only a key holder knows it
            grant = await broker.ask(GetGuest(request.parameters["name"]), GuestView)
    lists = await site_lists.fetch(broker)
    name = f"{view.deployment.name}@{view.deployment.host}"
    listed = next((one for one in (lists.sites if lists else ()) if one.site == name), None)
    if listed and request.caller.lacks_admin_scope:
        listed = replace(listed, admitted=())
    visit = view.deployment.visit
    tests = view.sites or ()
    if view.deployment.ways_around:  # which say the same, with the cause
        tests = tuple(one for one in tests if one.detail != BYPASSED_DETAIL)
    return {
        "view": view,
        "tests": tests,
        "visit": site_visit.describe(visit, view.deployment.host) if visit else None,
        "knows_sites": lists is not None,
        "listed": listed,
        "entry": view.deployment,
        "grant": grant,
        "history": _list_history(view, grant),
    }


def _list_history(view: ServiceView, grant: GuestView | None) -> list[HistoryEntry]:
    entries = [HistoryEntry(a.at, a.text, "warn" if a.is_fault else "") for a in view.alerts or ()]
    entries += _iter_certificates(grant.certificates if grant else (), view.deployment.serial)
    return sorted(entries, key=lambda entry: -entry.at)[:HISTORY_MAX]


def _iter_certificates(
    newest_first: Sequence[GuestCertificate], deployed_serial: str
) -> Iterator[HistoryEntry]:
    """Only those that are newer than the one in use are known never to have replaced it."""
    is_newer = any(one.serial == deployed_serial for one in newest_first)
    for one in newest_first:
        text = "Certificate issued"
        tone = ""
        if one.serial == deployed_serial:
            text = "Certificate issued, deployed"
            is_newer = False
        elif is_newer:
            text = "Certificate issued, not deployed"
            tone = "warn"
        if one.state == "revoked":
            text = "Certificate issued, revoked"
        yield HistoryEntry(one.not_before + BACKDATE_S, text, tone, one.serial)


async def _renew(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    name = _parse_name(request)
    await broker.ask(RequestServiceRenewal(name.host, name.label, request.caller.operator), Ack)
    return make_redirect_response(f"/deployments/{quote(f'{name.label}@{name.host}', safe='@')}")


SERVICE = DashboardPageSpec(
    path="/deployments/{name}",
    title="Service",
    template="service.html",
    compose=_show,
    roster=False,
)
RENEW_SERVICE = replace(SERVICE, compose=_renew, scope="admin", form=EmptyForm, retry=SERVICE)

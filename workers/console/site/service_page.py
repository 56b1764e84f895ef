"""The page of one service: whether it works, who gets in, and what has happened to it."""

from contextlib import suppress
from typing import NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from broker.common.errors import NotFoundError, NotPrimaryError
from broker.common.units import BACKDATE_S
from broker.wire.base import Ack
from broker.wire.guests import GetGuest, GuestView
from broker.wire.service_page import GetService, RequestServiceRenewal, ServiceView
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
    view, grant = await broker.ask(_parse_name(request), ServiceView), None
    if not view.deployment.source:
        with suppress(NotFoundError, NotPrimaryError):  # only a key holder knows it
            grant = await broker.ask(GetGuest(request.parameters["name"]), GuestView)
    return {
        "view": view,
        "entry": view.deployment,
        "grant": grant,
        "history": _list_history(view, grant),
    }


def _list_history(view: ServiceView, grant: GuestView | None) -> list[HistoryEntry]:
    entries = [HistoryEntry(a.at, a.text, "warn" if a.is_fault else "") for a in view.alerts or ()]
    for one in grant.certificates if grant else ():
        state = "deployed" if one.serial == view.deployment.serial else ""
        state = "revoked" if one.state == "revoked" else state
        text = ", ".join(filter(None, ("Certificate issued", state)))
        entries.append(HistoryEntry(one.not_before + BACKDATE_S, text, "", one.serial))
    return sorted(entries, key=lambda entry: -entry.at)[:HISTORY_MAX]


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

"""The list of guests, and the page of a single guest."""

from broker.wire.deployments import Deployment, DeploymentsView, ListDeployments
from broker.wire.guests import GetGuest, GuestsView, GuestView, ListGuests, get_service_name
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    StrQueryParameter,
    validate_request,
)

PAGE_MAX = 200


async def _build_guests_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    revoked = request.query.get("revoked") == "true"
    page = ListGuests(after=request.query.get("after", ""), limit=PAGE_MAX, revoked=revoked)
    view = await broker.ask(page, GuestsView)
    return {
        "guests": view.guests,
        "total": view.total,
        "next_after": view.next_after,
        "revoked": revoked,
    }


async def _build_guest_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    view = await broker.ask(validate_request(GetGuest(request.parameters["name"])), GuestView)
    return {"view": view, "guest": view.guest, "deployment": await _find_deployment(view, broker)}


async def _find_deployment(view: GuestView, broker: BrokerRequester) -> Deployment | None:
    """Return the deployment of a guest that is a member's service."""
    guest = view.guest
    if not guest.owner or guest.state != "active":
        return None
    listed = await broker.ask(ListDeployments(guest.owner), DeploymentsView)
    services = (entry for entry in listed.deployments if entry.kind == "service")
    return next((entry for entry in services if entry.name == get_service_name(guest.label)), None)


GUESTS = DashboardPageSpec(
    path="/guests",
    title="Guests",
    template="guests.html",
    compose=_build_guests_page_context,
    query=(
        StrQueryParameter(name="after", summary="Cursor from the previous page."),
        StrQueryParameter(name="revoked", summary="`true` lists revoked guests."),
    ),
)
GUEST = DashboardPageSpec(
    path="/guests/{name}",
    title="Guest",
    template="guest.html",
    compose=_build_guest_page_context,
    listed=False,
)

"""The list of devices, and the page of one device or service."""

from msgspec.structs import replace

from broker.common.errors import MeshError
from broker.wire.access import AccessKind, ListOwners, OwnerChange, OwnersView, Person, SetOwner
from broker.wire.base import Body
from broker.wire.deployments import Deployment, DeploymentsView, ListDeployments
from broker.wire.guests import (
    PROBE_PROBLEMS,
    GetGuest,
    GuestsView,
    GuestView,
    ListGuests,
    get_service_name,
)
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    StrQueryParameter,
    validate_request,
)

PAGES_MAX = 5


class OwnerForm(Body, frozen=True):
    """The form that gives a device an owner."""

    person: Person


async def fetch_guests(broker: BrokerRequester, first: ListGuests) -> GuestsView:
    """Read several pages as one, because the CA keeps devices and services in the same list."""
    view = await broker.ask(validate_request(first), GuestsView)
    for _ in range(PAGES_MAX - 1):
        if not view.next_after:
            break
        more = await broker.ask(replace(first, after=view.next_after), GuestsView)
        view = replace(more, guests=view.guests + more.guests)
    return view


async def _build_guests_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    revoked = request.query.get("revoked") == "true"
    view = await fetch_guests(broker, ListGuests(request.query.get("after", ""), revoked=revoked))
    return {
        "guests": [guest for guest in view.guests if revoked or not guest.host],
        "next_after": view.next_after,
        "revoked": revoked,
        "probe_problems": PROBE_PROBLEMS,
    }


async def _build_guest_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    view = await broker.ask(validate_request(GetGuest(request.parameters["name"])), GuestView)
    return {
        "view": view,
        "guest": view.guest,
        "deployment": await _find_deployment(view, broker),
        "person": None if request.caller.lacks_admin_scope else await _find_owner(view, broker),
        "entered": request.body.person if isinstance(request.body, OwnerForm) else "",
        "section": "/deployments" if view.guest.host else "/guests",
        "probe_problems": PROBE_PROBLEMS,
    }


async def _find_owner(view: GuestView, broker: BrokerRequester) -> str | None:
    """Return an active device's owner, "" if it has none, or None if that is not known."""
    if view.guest.host or view.guest.state != "active":
        return None
    try:
        listed = await broker.ask(ListOwners(view.guest.label), OwnersView)
    except MeshError:  # the rest of the page is still useful
        return None
    owners = {one.name: one.person for one in listed.access if one.kind is AccessKind.DEVICE}
    return owners.get(view.guest.label, "")


async def _set_owner(request: HTTPRequest, broker: BrokerRequester) -> Content:
    change = SetOwner(
        AccessKind.DEVICE,
        request.parameters["name"],
        request.get_typed_body(OwnerForm).person,
        request.caller.operator,
        by_token_or_session=request.caller.is_token_or_session,
    )
    await broker.ask(validate_request(change), OwnerChange)
    return await _build_guest_page_context(request, broker)


async def _find_deployment(view: GuestView, broker: BrokerRequester) -> Deployment | None:
    """Return the deployment of a guest that is a member's service."""
    guest = view.guest
    if not guest.host or guest.state != "active":
        return None
    listed = await broker.ask(ListDeployments(guest.host), DeploymentsView)
    services = (entry for entry in listed.deployments if entry.kind == "service")
    return next((entry for entry in services if entry.name == get_service_name(guest.label)), None)


GUESTS = DashboardPageSpec(
    path="/guests",
    title="Devices",
    template="guests.html",
    compose=_build_guests_page_context,
    query=(
        StrQueryParameter(name="after", summary="Cursor from the previous page."),
        StrQueryParameter(name="revoked", summary="`true` lists revoked devices."),
    ),
)
GUEST = DashboardPageSpec(
    path="/guests/{name}",
    title="Device or service",
    template="guest.html",
    compose=_build_guest_page_context,
)
SET_OWNER = replace(GUEST, compose=_set_owner, scope="admin", form=OwnerForm, retry=GUEST)

"""The list of devices, and the page of one device, or of a service that no host reports."""

from urllib.parse import quote

from msgspec.structs import replace

from broker.common.errors import ConflictError
from broker.wire.certificates.deployments import DeploymentsView, ListDeployments
from broker.wire.certificates.guests import (
    PROBE_PROBLEMS,
    GetGuest,
    GetLastOwner,
    GuestListEntry,
    GuestsView,
    GuestView,
    LastOwner,
    ListGuests,
    get_service_name,
)
from broker.wire.people.access import AccessKind
from workers.console.phone_links.handover import has_dashboard_grant
from workers.console.site.owners import OwnerForm, find_owner, get_entered_owner, set_owner
from workers.console.site.page_spec import SEARCH, Content, DashboardPageSpec
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    StrQueryParameter,
    validate_request,
)

PAGES_MAX = 5
READ_SIZE = 100
READS_MAX = 10
ROWS_MIN = 75
"""The list of devices stops reading once it has this many rows."""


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
    after = request.query.get("after", "")
    guests: list[GuestListEntry] = []
    for _ in range(READS_MAX):
        question = ListGuests(after, READ_SIZE, revoked, search=request.query.get(SEARCH.name, ""))
        view = await broker.ask(validate_request(question), GuestsView)
        guests += (guest for guest in view.guests if revoked or not guest.host)
        after = view.next_after
        if not after or len(guests) >= ROWS_MIN:
            break
    return {
        "guests": guests,
        "next_after": after,
        "revoked": revoked,
        "probe_problems": PROBE_PROBLEMS,
    }


async def _build_guest_page_context(
    request: HTTPRequest, broker: BrokerRequester
) -> Content | HTTPResponse:
    view = await _fetch_selected(request, broker)
    guest = view.guest
    owner = None
    successor = None
    if guest.state == "revoked":
        owner = await _find_last_owner(request, broker, guest)
        successor = await _find_successor(broker, guest)
    elif not guest.host:
        owner = await find_owner(request, broker, AccessKind.DEVICE, guest.label)
    elif await _is_reported(guest, broker):
        name = quote(f"{get_service_name(guest.label)}@{guest.host}")
        return make_redirect_response(f"/deployments/{name}")
    return {
        "view": view,
        "guest": guest,
        "person": owner,
        "successor": successor,
        "has_grant": guest.state == "active" and await has_dashboard_grant(broker, guest.label),
        "entered": get_entered_owner(request),
        "section": "/deployments" if guest.host else "/guests",
        "probe_problems": PROBE_PROBLEMS,
    }


async def _fetch_selected(request: HTTPRequest, broker: BrokerRequester) -> GuestView:
    """Return the guest with the URL's `id`, or without one, the label's latest holder."""
    question = GetGuest(request.parameters["name"], request.query.get("id", ""))
    return await broker.ask(validate_request(question), GuestView)


async def _find_last_owner(
    request: HTTPRequest, broker: BrokerRequester, guest: GuestListEntry
) -> str | None:
    if request.caller.lacks_admin_scope:
        return None
    return (await broker.ask(GetLastOwner(guest.guest_id), LastOwner)).person or None


async def _find_successor(broker: BrokerRequester, guest: GuestListEntry) -> GuestListEntry | None:
    latest = (await broker.ask(GetGuest(guest.label), GuestView)).guest
    return latest if latest.state == "active" else None


async def _set_owner(request: HTTPRequest, broker: BrokerRequester) -> Content | HTTPResponse:
    guest = (await _fetch_selected(request, broker)).guest
    if guest.state == "revoked":  # the change goes by the label, which may have a new holder
        raise ConflictError(f"{guest.label} was revoked, so it got no owner")
    await set_owner(request, broker, AccessKind.DEVICE, request.parameters["name"])
    return await _build_guest_page_context(request, broker)


async def _is_reported(service: GuestListEntry, broker: BrokerRequester) -> bool:
    listed = await broker.ask(ListDeployments(service.host), DeploymentsView)
    key = ("service", get_service_name(service.label))
    return any((entry.kind, entry.name) == key for entry in listed.deployments)


GUESTS = DashboardPageSpec(
    path="/guests",
    title="Devices",
    template="guests.html",
    compose=_build_guests_page_context,
    query=(
        StrQueryParameter(name="after", summary="Cursor from the previous page."),
        StrQueryParameter(name="revoked", summary="`true` lists revoked devices."),
        SEARCH,
    ),
)
GUEST = DashboardPageSpec(
    path="/guests/{name}",
    title="Device or service",
    template="guest.html",
    compose=_build_guest_page_context,
)
SET_OWNER = replace(GUEST, compose=_set_owner, scope="admin", form=OwnerForm, retry=GUEST)

"""The list of people, and the page of each. A person is whoever owns something."""

from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple
from urllib.parse import quote, urlencode

from msgspec.structs import replace

from broker.wire.people import access as wire
from broker.wire.revocation.enforcement import AccessView, ListAccess
from workers.console.site.page_spec import SEARCH, Content, DashboardPageSpec, matches_search
from workers.console.site.render import make_redirect_response
from workers.console.site.upcoming import SOON_S
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    validate_request,
)

NOUNS = {**wire.KIND_NOUNS, wire.AccessKind.SIGN_IN: "sign-in"}


class Person(NamedTuple):
    """What a person owns, in the order in which it expires."""

    name: str
    access: list[wire.OwnedAccess]

    @classmethod
    def collect(cls, name: str, access: Iterable[wire.OwnedAccess]) -> "Person":
        return cls(name, sorted(access, key=lambda one: (one.expires_at is None, one.expires_at)))

    @property
    def expires_next(self) -> wire.OwnedAccess | None:
        return next((one for one in self.access if one.expires_at is not None), None)


async def _list_people(request: HTTPRequest, broker: BrokerRequester) -> Content | HTTPResponse:
    if request.query.keys() & {"after", "block", "report"}:  # that page had this address
        return make_redirect_response(f"/sign-in?{urlencode(request.query)}")
    if request.caller.lacks_admin_scope:
        return make_redirect_response("/guests")
    view = await broker.ask(wire.ListOwners(), wire.OwnersView)
    people = [Person.collect(*group) for group in groupby(view.access, lambda one: one.person)]
    shown = [p for p in people if matches_search(request, p.name, *(a.name for a in p.access))]
    unowned = (one for person in shown if not person.name for one in person.access)
    return {
        "view": view,
        "count": sum(bool(person.name) for person in people),
        "people": [person for person in shown if person.name],
        "unowned": [one for one in unowned if matches_search(request, one.name)],
        "nouns": NOUNS,
        "soon_s": SOON_S,
    }


async def _show_person(request: HTTPRequest, broker: BrokerRequester) -> Content:
    name = request.parameters["name"].strip().lower()
    found = (await broker.ask(validate_request(ListAccess(name)), AccessView)).access
    listed = (await broker.ask(wire.ListOwners(), wire.OwnersView)).access
    owned = {(one.kind, one.name): one for one in listed if one.person == name}
    for one in found:  # the list may have been cut
        if one.kind and one.match == "owned":
            owned.setdefault((one.kind, one.name), wire.OwnedAccess(one.kind, one.name, name))
    return {
        "person": Person.collect(name, owned.values()),
        "similar": [one for one in found if (one.kind, one.name) not in owned],
        "nouns": NOUNS,
        "soon_s": SOON_S,
    }


async def _redirect_to_people(request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
    search = request.query.get(SEARCH.name, "")
    return make_redirect_response(f"/people?q={quote(search)}" if search else "/people")


PEOPLE = DashboardPageSpec(
    path="/people",
    title="People",
    template="people.html",
    compose=_list_people,
    feature="owners",
    query=(SEARCH,),
)
PERSON = DashboardPageSpec(
    path="/people/{name}",
    title="Person",
    template="person.html",
    compose=_show_person,
    scope="admin",
)
FORMER_ACCESS = replace(PERSON, path="/access", compose=_redirect_to_people, query=(SEARCH,))

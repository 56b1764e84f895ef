"""Show and change the sites that admit a person. Each box on a form is one entry on a list."""

from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote, urlencode

from msgspec.structs import replace

from broker.common import person_names
from broker.common.errors import MeshError
from broker.wire.base import Body
from broker.wire.ids import Text
from broker.wire.people import sites as wire
from broker.wire.revocation.checks import MEMBER_PREFIX
from workers.console.site.page_spec import Content, DashboardPageSpec
from workers.console.site.render import make_redirect_response
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    HTTPResponse,
    validate_request,
)

MACHINE_PREFIXES = (wire.DEVICE_PREFIX, wire.HOST_PREFIX, MEMBER_PREFIX)
_LISTS = ("removed", "added", "asked")


class SitesForm(Body, frozen=True):
    """`shown` are the boxes that were checked when the page was made, and `sites` those that are.

    Only the difference is saved, so a stale page undoes nobody's change.
    """

    sites: tuple[Text, ...] = ()
    shown: tuple[Text, ...] = ()

    @property
    def added(self) -> tuple[str, ...]:
        return tuple(one for one in self.sites if one not in self.shown)

    @property
    def removed(self) -> tuple[str, ...]:
        return tuple(one for one in self.shown if one not in self.sites)


class ConsentForm(Body, frozen=True):
    """`reuse_name` is set only if the page has warned of a namesake."""

    reuse_name: bool = False


class Outcome(NamedTuple):
    """What a form did, as the URL of the page to which it leads.

    `asked` are the sites that still need the operator's consent. `link` is the ID of a phone's
    link, whose page comes next. The pages do not declare these parameters, because a list of sites
    can be longer than a declared one may be.
    """

    person: str
    removed: Sequence[str] = ()
    added: Sequence[str] = ()
    asked: Sequence[str] = ()
    link: str = ""

    @classmethod
    def parse(cls, request: HTTPRequest) -> Outcome:
        person = person_names.normalize(request.parameters["name"])
        lists = {name: request.query.get(name, "").split() for name in _LISTS}
        return cls(person, link=request.query.get("link", ""), **lists)

    @property
    def url(self) -> str:
        if self.link and not self.asked:
            return f"/phone/{quote(self.link, safe='')}"
        fields = {name: " ".join(getattr(self, name)) for name in _LISTS} | {"link": self.link}
        query = urlencode({name: value for name, value in fields.items() if value})
        path = f"/people/{quote(self.person, safe='')}{'/sites' if self.asked else ''}"
        return f"{path}?{query}" if query else path


async def fetch(broker: BrokerRequester) -> wire.SitesView | None:
    """Return the lists, or None if no primary tells them. The rest of a page is still useful."""
    try:
        return await broker.ask(wire.ListSites(), wire.SitesView)
    except MeshError:
        return None


def list_sites_of(view: wire.SitesView | None, person: str) -> list[wire.Site]:
    """Return the sites that admit a person. An owner's name may look like a machine's entry."""
    if view is None or person.startswith(MACHINE_PREFIXES):
        return []
    return [site for site in view.sites if person in site.admitted]


async def send(
    request: HTTPRequest, broker: BrokerRequester, change: wire.ChangeSites
) -> wire.SitesChanged:
    signed = replace(change, operator=request.caller.operator)
    return await broker.ask(validate_request(signed), wire.SitesChanged)


async def allow(
    request: HTTPRequest, broker: BrokerRequester, person: str, sites: tuple[str, ...]
) -> tuple[str, ...]:
    """Put a person on sites, and return those that were left out because of a namesake."""
    if not sites:
        return ()
    plan = await send(request, broker, wire.ChangeSites(person, sites, dry_run=True))
    if others := tuple(one for one in plan.allowed if one not in plan.inherited):
        await send(request, broker, wire.ChangeSites(person, others))
    return plan.inherited


async def _ask(request: HTTPRequest, broker: BrokerRequester) -> Content:
    outcome = Outcome.parse(request)
    content = {"outcome": outcome, "next_url": outcome._replace(asked=()).url}
    change = wire.ChangeSites(outcome.person, tuple(outcome.asked), dry_run=True)
    try:
        return {**content, "plan": await send(request, broker, change)}
    except MeshError as error:
        return {**content, "plan": None, "error": error}


async def _consent(request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
    outcome = Outcome.parse(request)
    reuse_name = request.get_typed_body(ConsentForm).reuse_name
    change = wire.ChangeSites(outcome.person, tuple(outcome.asked), reuse_name=reuse_name)
    await send(request, broker, change)
    return make_redirect_response(outcome._replace(asked=()).url)


ASK = DashboardPageSpec(
    path="/people/{name}/sites",
    title="Sites",
    template="person_sites.html",
    compose=_ask,
    scope="admin",
)
CONSENT = replace(ASK, compose=_consent, form=ConsentForm, retry=ASK)

"""The services of all hosts, for their own page and for the overview."""

from collections import Counter
from typing import NamedTuple

from msgspec.structs import replace

from broker.common.display.services import list_rows
from broker.wire.certificates.deployments import Deployment, DeploymentsView, ListDeployments
from broker.wire.certificates.guests import ListGuests, get_service_name
from broker.wire.node import GetStatus, StatusView
from broker.wire.people.sites import is_owner_name
from workers.console.deployments import DEPLOYMENTS_QUERY, build_list_deployments_request
from workers.console.site.guests import fetch_guests
from workers.console.site.page_spec import SEARCH, Content, DashboardPageSpec, matches_search
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, validate_request

PAGES_MAX = 10
"""Pages of hosts that one request reads. Later hosts are reached through the next-page link."""


class ServiceList(NamedTuple):
    """Services, with those that need attention first."""

    entries: list[Deployment]
    next_after: str

    def count_states(self) -> Counter[str]:
        return Counter(entry.state for entry in self.entries)


async def fetch_services(
    broker: BrokerRequester, status: StatusView, first: ListDeployments, pages: int = PAGES_MAX
) -> ServiceList:
    """Read up to `pages` pages. The start of the list also gets later hosts' failing services."""
    found = [] if first.host or first.after else [e for e in status.deployments if e.problem]
    after = first.after
    for _ in range(pages):
        view = await broker.ask(replace(first, after=after), DeploymentsView)
        found += view.deployments
        if not (after := view.next_after):
            break
    return ServiceList(list_rows(found), after)


async def _build_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    first = build_list_deployments_request(request)
    validate_request(first)
    status = await broker.ask(GetStatus(limit=1), StatusView)
    pages = PAGES_MAX if first.limit == ListDeployments().limit else 1
    services = await fetch_services(broker, status, first, pages)
    has_roster = status.node.role in {"primary", "standby"}
    grants = ListGuests(services_only=True)
    guests = (await fetch_guests(broker, grants)).guests if has_roster else ()
    added = {(entry.host, entry.name) for entry in services.entries if entry.kind == "service"}
    return {
        "services": services,
        "is_partial": bool(first.host or first.after or services.next_after),
        "shown": [
            e
            for e in services.entries
            if matches_search(request, e.name, e.host, e.state, *e.names)
        ],
        "unused": [
            grant
            for grant in guests
            if (host := grant.host)
            and (host, get_service_name(grant.label)) not in added
            and not all(map(is_owner_name, grant.names))
            and first.host in {"", host}
            and first.after < host <= (services.next_after or host)
        ],
    }


DEPLOYMENTS = DashboardPageSpec(
    path="/deployments",
    title="Services",
    template="deployments.html",
    compose=_build_page_context,
    query=(*DEPLOYMENTS_QUERY, SEARCH),
    roster=False,
)

"""What **Add a person** does besides making a link: it checks the name, and grants the sites.

A new device and its owner are recorded when the link is made, so the sites are granted then too.
They belong to the person, and outlast a link that nobody uses.
"""

from broker.common import folding, person_names
from broker.common.errors import ConflictError, ForbiddenError, MalformedMessageError, MeshError
from broker.wire.people.access import ListOwners, OwnersView
from broker.wire.people.sites import SitesView
from workers.console.site import people, site_lists
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest


async def is_taken(request: HTTPRequest, broker: BrokerRequester, name: str) -> bool:
    """Return whether a new person's name has access or sites. A known person's is in the URL."""
    if not name or request.query.get("person"):
        return False
    person, _ = await people.find(broker, name)
    return bool(person.access or site_lists.list_sites_of(await site_lists.fetch(broker), name))


async def find_existing(
    request: HTTPRequest, broker: BrokerRequester, name: str, lists: SitesView | None
) -> str:
    """Return the person who has a new person's name, or one that looks the same, or ""."""
    if not name or request.query.get("person"):
        return ""
    if await is_taken(request, broker, name):
        return name
    known = {one.person for one in (await broker.ask(ListOwners(), OwnersView)).access}
    known.update(one.name for one in (lists.visitors if lists else ()))
    folded = folding.fold(name)
    return min((other for other in known if folding.fold(other) == folded), default="")


async def check(
    request: HTTPRequest, broker: BrokerRequester, name: str, sites: tuple[str, ...]
) -> None:
    if sites and request.caller.lacks_admin_scope:
        raise ForbiddenError("only an admin can choose sites", hint="add the person without any")
    if sites and (not name or name.startswith(site_lists.MACHINE_PREFIXES)):
        raise MalformedMessageError(
            f"a site's list cannot have a person named {person_names.quote(name)}",
            hint="enter a name or an email address",
        )
    if await is_taken(request, broker, name):
        raise ConflictError(f"there is already a person named {name}", hint="enter another name")


async def allow(
    request: HTTPRequest, broker: BrokerRequester, name: str, sites: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the sites to ask about. The link is open by now, so an error must not hide it."""
    try:
        return await site_lists.allow(request, broker, name, sites)
    except MeshError:  # the next page tries again, and shows the cause
        return sites

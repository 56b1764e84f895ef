"""The broker's revocation report, on the page to which a revoking form leads.

The page's URL asks for it with `report`, which says what was revoked, and `name`. Live updates
fetch that URL again, so the report follows the hosts as they catch up.
"""

from contextlib import suppress
from typing import NamedTuple

from broker.common.errors import MeshError
from broker.wire.revocation.enforcement import GetRevocationReport, Reach, RevocationReport
from workers.console.site import site_lists
from workers.shared.httpserver.routes import BrokerRequester, HTTPRequest, validate_request

VERIFIERS = {
    "device": ("proxies", "key_holders"),
    "host": ("nodes", "proxies"),
    "invite": ("key_holders",),
    "invited": ("key_holders", "nodes", "proxies"),
    "person": ("proxies", "ssh", "key_holders"),
    "owner": ("proxies", "ssh", "key_holders", "nodes"),
}
"""The parts of `EnforcementReport` that apply, by the value of `report`."""


class Report(NamedTuple):
    """The broker's `verdict` with the `parts` that apply, or the `error` that came instead.

    `open_sites` have a way around their list.
    """

    name: str
    parts: dict[str, Reach | None]
    verdict: RevocationReport | None = None
    error: str = ""
    open_sites: tuple[str, ...] = ()


async def fetch(request: HTTPRequest, broker: BrokerRequester) -> Report | None:
    """Return the report if the URL asks for one. A failure must not hide the revocation's page."""
    verifiers = VERIFIERS.get(request.query.get("report", ""))
    if verifiers is None:
        return None
    name = "" if request.caller.lacks_admin_scope else request.query.get("name", "")
    try:
        verdict = await broker.ask(validate_request(GetRevocationReport(name)), RevocationReport)
    except MeshError as error:
        return Report(name, {}, error=error.detail)
    parts = {one: getattr(verdict.enforcement, one) for one in verifiers}
    return Report(name, parts, verdict, open_sites=await _list_open(broker, parts.get("proxies")))


async def _list_open(broker: BrokerRequester, proxies: Reach | None) -> tuple[str, ...]:
    if proxies and proxies.ignoring:
        with suppress(MeshError):  # the report names their hosts anyway
            if lists := await site_lists.fetch(broker):
                return tuple(one.site for one in lists.sites if one.state == "bypassed")
    return ()

"""The list of hosts."""

from collections import Counter

from broker.common.display import vocabulary
from broker.wire.hosts.roster import ListMembers, MembersView
from broker.wire.node import GetStatus, MemberListEntry, StatusView
from workers.console.site.page_spec import SEARCH, Content, DashboardPageSpec, matches_search
from workers.shared.httpserver.routes import (
    BrokerRequester,
    HTTPRequest,
    StrQueryParameter,
    validate_request,
)


async def _build_page_context(request: HTTPRequest, broker: BrokerRequester) -> Content:
    status = await broker.ask(GetStatus(limit=1), StatusView)
    page = validate_request(ListMembers(after=request.query.get("after", "")))
    view = await broker.ask(page, MembersView)
    troubled = {entry.host for entry in status.deployments if entry.problem}
    troubled |= {
        problem.subject
        for problem in status.problems
        if problem.code.partition(".")[0] in {"member", "service", "standby"}
    }

    def rank(host: MemberListEntry) -> tuple[bool, bool, bool, bool, str]:
        is_fine = host.host not in troubled
        is_online = host.state != "away"
        return host.role != "primary", host.role != "standby", is_fine, is_online, host.host

    def matches(host: MemberListEntry) -> bool:
        state = vocabulary.get_word(vocabulary.MEMBERS, host.state)
        return matches_search(request, host.host, host.role, host.address, state, *host.sans)

    hosts = sorted((host for host in view.members if host.state != "revoked"), key=rank)
    revoked = [host for host in view.members if host.state == "revoked"]
    is_search = bool(request.query.get(SEARCH.name, "").strip())
    if is_search:
        hosts = list(filter(matches, hosts + revoked))
    return {
        "hosts": hosts,
        "is_search": is_search,
        "revoked_count": 0 if is_search else len(revoked),
        "states": Counter(host.state for host in hosts),
        "troubled": troubled,
        "next_after": view.next_after,
    }


HOSTS = DashboardPageSpec(
    path="/members",
    title="All hosts",
    template="hosts.html",
    compose=_build_page_context,
    query=(StrQueryParameter(name="after", summary="Cursor from the previous page."), SEARCH),
)

"""Prometheus HTTP service discovery, with members as targets and expiry dates as labels.

Prometheus drops `__meta_` labels after relabeling, so they add no cardinality by default.
"""

from collections.abc import Iterator

import msgspec

from broker.common.settings.sections import ListenSettings
from broker.wire.console_api import PrometheusTargetGroup
from broker.wire.hosts.roster import ListMembers, MembersView
from broker.wire.node import MemberListEntry
from workers.shared.httpserver import routes
from workers.shared.httpserver.listener import PORT_MAX, parse_host_and_port

META_LABEL_PREFIX = "__meta_certmesh_"
PAGE_SIZE = 500
DEFAULT_METRICS_PORT = parse_host_and_port(ListenSettings().metrics)[1]


async def _list_scrape_targets(
    request: routes.HTTPRequest, broker: routes.BrokerRequester
) -> routes.HTTPResponse:
    """Return all active members, fetched in pages so that the broker stays responsive."""
    port = request.get_int_query_parameter("port")
    groups = []
    after = ""
    while True:
        page = await broker.ask(ListMembers(after=after, limit=PAGE_SIZE), MembersView)
        groups += [
            group for member in page.members for group in _iter_member_target_groups(member, port)
        ]
        after = page.next_after
        if not after:
            return routes.HTTPResponse(msgspec.json.encode(groups))


def _iter_member_target_groups(
    member: MemberListEntry, port: int
) -> Iterator[PrometheusTargetGroup]:
    """Yield a target group for the member, unless it is revoked or has no address."""
    if member.state == "revoked" or not member.address:
        return
    host = f"[{member.address}]" if ":" in member.address else member.address
    values = {
        "host": member.host,
        "role": member.role,
        "state": member.state,
        "delivery": member.delivery,
        "not_after": member.not_after,
        "renew_at": member.renew_at,
    }
    labels = {
        META_LABEL_PREFIX + name: "" if value is None else str(value)
        for name, value in values.items()
    }
    yield PrometheusTargetGroup((f"{host}:{port}",), labels)


DISCOVERY_ROUTES = (
    routes.Route(
        method="GET",
        path="/v1/sd",
        summary="List hosts as Prometheus targets, labeled with their certificate expiry.",
        reply=PrometheusTargetGroup,
        is_list=True,
        serve=_list_scrape_targets,
        scope="read",
        query=(
            routes.IntQueryParameter(
                name="port",
                summary="The port to scrape on each target.",
                default=DEFAULT_METRICS_PORT,
                lowest=1,
                highest=PORT_MAX,
            ),
        ),
    ),
)

"""Per-source and total resource limits of the gateway.

A handshake takes about a millisecond of gateway CPU time and a request about a millisecond of
broker time, so both are rate limited per source. A member makes one handshake a minute and one
request every five seconds, so the limits allow for a hundred members behind one address.
"""

from broker.common.errors import UnavailableError
from broker.common.settings.sections import ListenSettings
from workers.shared.httpserver.limits import HTTPServerLimits, cap_connections_to_fd_limit

ARRIVALS_BURST = 128
ARRIVALS_EVERY_MS = 50
"""The burst lets all members behind one address reconnect at once after an outage."""
REQUESTS_BURST = 400
REQUESTS_EVERY_MS = 10
LISTENER_COUNT = 2
MEMBER_CONNECTIONS_MAX = 32_768
"""Each member keeps one connection to the mesh port of every key holder, and at times a second."""
NEARLY_FULL = 0.8


def build_gateway_limits(listen: ListenSettings) -> HTTPServerLimits:
    """Return the limits for each listener, reduced to fit the file descriptor limit."""
    limits = HTTPServerLimits(
        body_bytes=listen.body_limit,
        per_source=listen.per_source,
        arrivals_burst=ARRIVALS_BURST,
        arrivals_every_ms=ARRIVALS_EVERY_MS,
        requests_burst=REQUESTS_BURST,
        requests_every_ms=REQUESTS_EVERY_MS,
        authenticated=MEMBER_CONNECTIONS_MAX,
    )
    return cap_connections_to_fd_limit(
        limits, LISTENER_COUNT + bool(listen.http) + bool(listen.check)
    )


def require_room_for_members(limits: HTTPServerLimits, connections: int, members: int) -> None:
    """Raise `UnavailableError` if the mesh port will soon refuse members.

    `members` is the number of `connections` that use the room for authenticated ones. Without such
    room, all connections are counted.
    """
    total = limits.authenticated + limits.connections
    used = connections if members >= limits.authenticated else members
    if used < total * NEARLY_FULL:
        return
    raise UnavailableError(
        f"the mesh port uses over {NEARLY_FULL:.0%} of its {total:,} connections, and refuses "
        "members when it is full; "
        + (
            "raise the open file limit (LimitNOFILE= or ulimit -Hn), then restart the node"
            if limits.authenticated < MEMBER_CONNECTIONS_MAX
            else "split the mesh"
        )
    )

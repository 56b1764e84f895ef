"""Call a declared route of another node's mesh port."""

from typing import TYPE_CHECKING

from broker.wire.base import Body, Reply
from broker.wire.node import NodeEndpoint
from broker.wire.routes.declaration import NodeRoute

if TYPE_CHECKING:
    from workers.shared.peers.parallel_calls import PeerSessionProtocol


def call_route[B: Body | None, R: Reply](
    session: PeerSessionProtocol,
    endpoint: NodeEndpoint,
    route: NodeRoute[B, R],
    body: B,
    *,
    timeout_s: float | None = None,
    **parameters: str,
) -> R:
    """Send `body` and return the decoded reply. Raises like `PeerSession.call`.

    `parameters` are those of the route's path.
    """
    path = route.format_path(**parameters)
    return session.call(endpoint, route.method, path, body, route.reply, timeout_s=timeout_s)

"""Opens peer sessions, importing the HTTP and X.509 code only on first use.

That code costs 12 MB per process. Most workers never need it on a node that calls no peers, such as
a primary.
"""

from typing import TYPE_CHECKING, Protocol

from broker.common.runtime.paths import Paths
from broker.wire.node import Membership

if TYPE_CHECKING:
    from workers.shared.peers.session import ClientCredentials, PeerSession


class SessionFactory(Protocol):
    """Opens an HTTPS session to another node.

    `server_id`, if set, is the member ID that the server must have.
    """

    def __call__(self, paths: Paths, membership: Membership, server_id: str = "", /) -> PeerSession:
        """Open a session for this membership."""
        ...


def make_peer_session_factory(timeout_s: float) -> SessionFactory:
    """Return a factory for peer sessions with the given request timeout.

    Sessions for the same membership share one TLS context.
    """
    shared: dict[Membership, ClientCredentials] = {}

    def open_session(paths: Paths, membership: Membership, server_id: str = "") -> PeerSession:
        from workers.shared.peers.session import ClientCredentials, PeerSession  # noqa: PLC0415 (costs 12 MB; see the module docstring)

        if membership not in shared:
            shared.clear()
            shared[membership] = ClientCredentials(paths, membership)
        credentials = shared[membership]
        return PeerSession(
            paths, membership, timeout_s=timeout_s, credentials=credentials, server_id=server_id
        )

    return open_session

"""Relay requests from a standby to the primary over the mesh port.

Each request is a blocking call in a separate thread. Sessions are reused.
"""

import asyncio
import itertools
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from broker.common.errors import MeshError, NotPrimaryError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.wire.base import Body, Reply
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.routes.declaration import NodeRoute
from workers.shared.membership import load_membership
from workers.shared.peers.route_calls import call_route
from workers.shared.peers.session_factory import make_peer_session_factory
from workers.shared.peers.threaded_calls import ThreadedCalls

if TYPE_CHECKING:
    from workers.shared.peers.session import PeerSession

CALL_TIMEOUT_S = 10.0
IDLE_SESSIONS_MAX = 4
CONCURRENT_CALLS_MAX = 32


class PrimaryRelay:
    """Sends requests to the primary and tracks those in flight."""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._open = make_peer_session_factory(CALL_TIMEOUT_S)
        self._membership: Membership | None = None
        self._idle: list[PeerSession] = []
        self._numbers = itertools.count()
        self._calls: ThreadedCalls[int, msgspec.Struct] = ThreadedCalls()
        self._waiting: dict[int, tuple[PeerSession, asyncio.Future[Any]]] = {}
        asyncio.get_running_loop().add_reader(
            self._calls.wakeup.fileno(), self._complete_finished_relay_requests
        )

    async def call[B: Body | None, R: Reply](
        self,
        primary: NodeEndpoint,
        route: NodeRoute[B, R],
        body: B,
        timeout_s: float = CALL_TIMEOUT_S,
        **parameters: str,
    ) -> R:
        """Send `body` and return the primary's reply. `parameters` are those of the path.

        Raises:
            MeshError: The primary rejected the request or is unreachable.
        """
        if len(self._waiting) >= CONCURRENT_CALLS_MAX:
            raise UnavailableError("too many requests are waiting for the primary")
        session = self._acquire_session()
        call_id = next(self._numbers)
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._waiting[call_id] = (session, future)
        self._calls.start(
            call_id,
            session,
            partial(call_route, session, primary, route, body, timeout_s=timeout_s, **parameters),
        )
        return await future

    def close(self) -> None:
        """Cancel the requests in flight and close all sessions."""
        asyncio.get_running_loop().remove_reader(self._calls.wakeup.fileno())
        self._calls.close()
        for session in self._idle:
            session.close()
        for _session, future in self._waiting.values():
            future.cancel()

    def _acquire_session(self) -> PeerSession:
        membership = load_membership(self._paths)
        if membership is None:
            raise NotPrimaryError("this host is not in a mesh")
        if membership != self._membership:
            self._membership = membership
            while self._idle:
                self._idle.pop().close()
        return self._idle.pop() if self._idle else self._open(self._paths, membership)

    def _complete_finished_relay_requests(self) -> None:
        for call_id, result in self._calls.collect_finished().items():
            session, future = self._waiting.pop(call_id)
            if isinstance(result, MeshError) or len(self._idle) >= IDLE_SESSIONS_MAX:
                session.close()
            else:
                self._idle.append(session)
            if future.done():
                continue  # the client disconnected
            if isinstance(result, Exception):
                future.set_exception(result)
            else:
                future.set_result(result)

"""Calls several peers in parallel with one deadline, while worker heartbeats continue.

Each call has its own thread (see `workers.shared.peers.threaded_calls`) and session, so an
unreachable peer does not delay the others. Sessions are reused across iterations.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping
from functools import partial
from typing import Protocol, Self

import msgspec

from broker.common.clock import boottime_ms
from broker.common.errors import NoMeshError, PeerUnreachableError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.wire.base import Body
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.reasons import Reason
from workers.shared.loop import InterruptibleWait, WorkerContext
from workers.shared.membership import load_membership
from workers.shared.peers.threaded_calls import ANSWER_BYTES_MAX, AbortableSession, ThreadedCalls

GRACE_MS = 50
"""Extra wait, so that a call that hits its own timeout can still report its error."""


class PeerSessionProtocol(AbortableSession, Protocol):
    """The part of `PeerSession` that worker loops use."""

    def call[A: msgspec.Struct](
        self,
        endpoint: NodeEndpoint,
        method: str,
        path: str,
        body: Body | None,
        kind: type[A],
        *,
        timeout_s: float | None = None,
    ) -> A:
        """Send a request to `endpoint` and return the decoded response."""
        ...

    def get_last_address(self, endpoint: NodeEndpoint) -> str:
        """Return the address at which `endpoint` last responded, or ""."""
        ...

    def fetch(
        self,
        endpoint: NodeEndpoint,
        path: str,
        body: Body | None = None,
        *,
        port: str = "mesh",
        timeout_s: float | None = None,
        bytes_max: int = ANSWER_BYTES_MAX,
    ) -> bytes:
        """Return the raw response body, empty if not modified. Uses POST if `body` is given."""
        ...


class ParallelPeerCaller[K: Hashable]:
    """Runs parallel calls to peers identified by keys, with at most one call per peer.

    Args:
        open_session: Creates a session for a membership, such as `PeerSession(paths, membership)`.
    """

    def __init__(self, open_session: Callable[[Paths, Membership], PeerSessionProtocol]) -> None:
        self._open_session = open_session
        self._membership: Membership | None = None
        self._sessions: dict[K, PeerSessionProtocol] = {}
        self._calls: ThreadedCalls[K, object] = ThreadedCalls()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call_peers_in_parallel[T](
        self,
        calls: Mapping[K, Callable[[PeerSessionProtocol], T]],
        ctx: WorkerContext | InterruptibleWait,
        deadline_ms: int,
        on_result: Callable[[K, T | Exception], None] | None = None,
    ) -> dict[K, T | Exception]:
        """Run all calls and return the result or exception for each key.

        Returns early with partial results if a stop is requested. `on_result` is called with each
        result as it arrives, so that it does not go stale while other peers time out.

        Raises:
            NoMeshError: This node has not joined a mesh, or its membership file is damaged.
        """
        started = self._start_calls(calls, ctx.paths)
        results: dict[K, T | Exception] = {}
        until_ms = boottime_ms() + deadline_ms + GRACE_MS
        while len(results) < len(started) and not ctx.stopping():
            left_ms = until_ms - boottime_ms()
            if left_ms <= 0:
                break
            ctx.wait(left_ms, self._calls.wakeup.fileno())
            for key, result in self._calls.collect_finished().items():
                if key in started:
                    results[key] = result  # type: ignore[assignment]  # the call returns T
                    if on_result is not None:
                        on_result(key, results[key])
        for key in calls:
            results.setdefault(key, _make_no_response_error(deadline_ms, started=key in started))
        return results

    def close_idle_sessions_except(self, keys: set[K]) -> None:
        """Close the idle sessions of all peers that are not in `keys`."""
        for key in [k for k in self._sessions if k not in keys and k not in self._calls]:
            self._sessions.pop(key).close()

    def abort_calls(self, keys: Iterable[K]) -> None:
        """Abort the pending calls to these peers, so that they can be called again at once."""
        for key in keys:
            if key in self._calls:
                del self._sessions[key]
                self._calls.abort(key)

    def close(self) -> None:
        """Abort all calls and close all sessions."""
        self._discard_sessions()
        self._calls.close()

    def _start_calls[T](
        self, calls: Mapping[K, Callable[[PeerSessionProtocol], T]], paths: Paths
    ) -> set[K]:
        """Start a call to each peer that has no pending call, and return their keys.

        Skipping busy peers keeps threads from piling up, and ensures that every result belongs to
        the current iteration.
        """
        self._calls.collect_finished()  # discard results from an earlier iteration
        membership = self._reload_membership_file(paths)
        started = {key for key in calls if key not in self._calls}
        for key in started:
            session = self._sessions.get(key) or self._open_session(paths, membership)
            self._sessions[key] = session
            self._calls.start(key, session, partial(calls[key], session))
        return started

    def _reload_membership_file(self, paths: Paths) -> Membership:
        membership = load_membership(paths)
        if membership is None:
            raise NoMeshError(
                "this host belongs to no mesh yet",
                hint=t"run `{Command('certmesh join')}`",
            )
        if membership != self._membership:
            self._discard_sessions()
        self._membership = membership
        return membership

    def _discard_sessions(self) -> None:
        """Discard all sessions, so that the next calls open new ones."""
        self.abort_calls(list(self._sessions))
        self.close_idle_sessions_except(set())


def _make_no_response_error(deadline_ms: int, *, started: bool) -> PeerUnreachableError:
    if not started:
        return PeerUnreachableError(
            "the previous request is still pending", reason=Reason.PEER_BUSY
        )
    return PeerUnreachableError(f"no response within {deadline_ms / 1000:g} s")

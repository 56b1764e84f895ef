"""Calls one peer at a time while the loop keeps sending worker heartbeats.

Peer failures are raised as `PeerCallError`. Errors of the local broker propagate unchanged.
"""

from collections.abc import Callable, Iterable

from broker.common.errors import PeerUnreachableError, RevokedError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.wire.base import Reply, Request
from broker.wire.node import Membership, NodeEndpoint
from broker.wire.reasons import Reason
from workers.roster_sync.polling import PEER_DATA_ERRORS, describe_sync_error
from workers.shared.log_dedup import LogDeduplicator
from workers.shared.loop import InterruptibleWait, WorkerContext
from workers.shared.peers.parallel_calls import ParallelPeerCaller, PeerSessionProtocol

SHORT_TIMEOUT_MS = 5_000
"""Timeout for a request that is answered immediately."""

LONG_TIMEOUT_MS = 30_000
"""Timeout for a request that involves real work for the peer or the local broker."""


class PeerCallError(Exception):
    """A peer call failed or returned bad data.

    `is_unreachable` means that there was no response, and `is_identity_mismatch` that the peer's
    certificate failed verification.
    """

    def __init__(
        self,
        source: str,
        reason: str,
        *,
        is_unreachable: bool = False,
        is_identity_mismatch: bool = False,
    ) -> None:
        super().__init__(f"{source}: {reason}")
        self.source = source
        self.reason = reason
        self.is_unreachable = is_unreachable
        self.is_identity_mismatch = is_identity_mismatch


class CallInterruptedError(Exception):
    """A peer call was abandoned because of a shutdown or because a new iteration is needed."""


class PeerCaller:
    """Calls peers and logs their failures and recoveries.

    `rejected_as_revoked` becomes true when a peer says that this node is revoked, and is reset once
    the CRL has been checked.
    """

    def __init__(self, open_session: Callable[[Paths, Membership], PeerSessionProtocol]) -> None:
        self._fanout: ParallelPeerCaller[str] = ParallelPeerCaller(open_session)
        self._log_dedup = LogDeduplicator()
        self.rejected_as_revoked = False

    def close_connections_except(self, sources: Iterable[NodeEndpoint]) -> None:
        self._fanout.close_idle_sessions_except({source.host for source in sources})

    def call[T](
        self,
        ctx: WorkerContext | InterruptibleWait,
        source: NodeEndpoint,
        run: Callable[[PeerSessionProtocol], T],
        timeout_ms: int = SHORT_TIMEOUT_MS,
    ) -> T:
        """Call `run` with a session to `source` and return its result.

        Pass an `InterruptibleWait` as `ctx` to abandon the call when a new iteration is needed.

        Raises:
            PeerCallError: The peer did not respond or returned an error.
            CallInterruptedError: The call was abandoned.
        """
        answer = self._fanout.call_peers_in_parallel({source.host: run}, ctx, timeout_ms)[
            source.host
        ]
        if not isinstance(answer, Exception):
            return answer
        # The peer's response is not proof. It only triggers a check of the signed CRL.
        self.rejected_as_revoked = self.rejected_as_revoked or isinstance(answer, RevokedError)
        if ctx.stopping():
            self._fanout.abort_calls((source.host,))
            raise CallInterruptedError
        raise PeerCallError(
            source.host,
            describe_sync_error(answer),
            is_unreachable=isinstance(answer, PeerUnreachableError),
            is_identity_mismatch=isinstance(answer, PeerUnreachableError)
            and answer.reason == Reason.PEER_IDENTITY_MISMATCH,
        )

    def log_failure(self, topic: str, error: PeerCallError) -> None:
        """Log a failure unless it repeats the previous one for this topic and peer."""
        if self._log_dedup.should_log(f"{topic} {error.source}", error.reason):
            log(EventName.ROSTER_REJECTED, source=error.source, reason=error.reason)

    def log_recovery(self, topic: str, source: str) -> None:
        """Log a recovery if the previous call for this topic and peer failed."""
        if self._log_dedup.clear(f"{topic} {source}"):
            log(EventName.ROSTER_SYNCED, source=source, detail="recovered")


def submit_peer_data_to_broker[R: Reply](
    ctx: WorkerContext,
    source: NodeEndpoint,
    request: Request,
    kind: type[R],
    timeout_ms: int = LONG_TIMEOUT_MS,
) -> R:
    """Send data from `source` to the broker and return the broker's reply.

    Raises:
        PeerCallError: The broker rejected the data.
        MeshError: The broker itself failed.
    """
    try:
        return ctx.ask(request, kind, timeout_ms=timeout_ms)
    except PEER_DATA_ERRORS as error:
        raise PeerCallError(source.host, describe_sync_error(error)) from None

"""After a restore, fetches the newest signed bundle from all members in parallel.

The restored node has no certificate yet, so it uses the enrollment port, which does not require
one. Each member's certificate is verified against the root, and the broker verifies the bundles.
"""

from collections.abc import Mapping
from functools import partial

from broker.display.formatting import format_count
from broker.errors import MeshError
from broker.runtime.log_events import EventName
from broker.runtime.logs import log
from broker.runtime.paths import Paths
from broker.wire import backup
from broker.wire.base import Ack
from broker.wire.node import Membership, NodeEndpoint
from workers.roster_sync.logic import BUNDLE_BYTES_MAX, PEER_DATA_ERRORS, describe_sync_error
from workers.roster_sync.peer_calls import SHORT_TIMEOUT_MS
from workers.shared.log_dedup import LogDeduplicator
from workers.shared.loop import IterationResult, WorkerContext
from workers.shared.peers.parallel_calls import ParallelPeerCaller, PeerSessionProtocol

BUNDLE_PATH = "/v1/bundle"
POLL_INTERVAL_MS = 1_000


class PostRestoreBundleFetchTask:
    """After a restore from backup, asks members for their trust bundles.

    The broker names the members. They are polled in parallel, with a shared deadline.
    """

    def __init__(self) -> None:
        self._fanout: ParallelPeerCaller[str] = ParallelPeerCaller(
            _open_session_without_client_cert
        )
        self._log_dedup = LogDeduplicator()

    def run(self, ctx: WorkerContext) -> IterationResult:
        """Poll each member once and pass the responses to the broker."""
        plan = ctx.ask(backup.GetRestorePollPlan(), backup.PostRestoreBundleQueryPlan)
        sources = {source.host: source for source in plan.sources}
        if not sources:
            return IterationResult(next_in_ms=POLL_INTERVAL_MS, state="restored: waiting")
        calls = {
            host: partial(_fetch_trust_bundle_from_member, source)
            for host, source in sources.items()
        }
        answers: Mapping[str, bytes | Exception] = self._fanout.call_peers_in_parallel(
            calls, ctx, SHORT_TIMEOUT_MS
        )
        answered = 0
        for host, answer in answers.items():
            if ctx.stopping():
                break
            answered += self._submit_fetched_bundle_to_broker(ctx, host, answer)
        state = f"restored: {answered} of {format_count(len(sources), 'host')} responded"
        return IterationResult(next_in_ms=POLL_INTERVAL_MS, state=state)

    def _submit_fetched_bundle_to_broker(
        self, ctx: WorkerContext, host: str, answer: bytes | Exception
    ) -> bool:
        """Report one member's bundle, empty on failure. Return whether a bundle was accepted."""
        if isinstance(answer, Exception):
            self._log_failure(host, answer)
            answer = b""
        try:
            ctx.ask(backup.SubmitBundleFetchedAfterRestore(host, answer[:BUNDLE_BYTES_MAX]), Ack)
        except PEER_DATA_ERRORS as error:
            self._log_failure(host, error)
            return False
        return bool(answer)

    def _log_failure(self, host: str, error: Exception) -> None:
        reason = (
            describe_sync_error(error)
            if isinstance(error, MeshError)
            else (f"unexpected error: {error}")
        )
        if self._log_dedup.should_log(host, reason):
            log(EventName.ROSTER_REJECTED, source=host, reason=reason)


def _open_session_without_client_cert(_paths: Paths, membership: Membership) -> PeerSessionProtocol:
    from workers.roster_sync.anonymous_session import SessionWithoutClientCertificate  # noqa: PLC0415 (HTTP and TLS cost 12 MB)

    return SessionWithoutClientCertificate(membership)


def _fetch_trust_bundle_from_member(
    source: backup.PostRestoreMemberToQuery, session: PeerSessionProtocol
) -> bytes:
    endpoint = NodeEndpoint(
        host=source.host,
        addresses=source.addresses,
        enroll_port=source.enroll_port,
        mesh_port=0,
        server_name=source.server_name,
    )
    return session.fetch(endpoint, BUNDLE_PATH)

"""Carry the chunks of a backup from the primary to this node's broker, between heartbeats.

A request runs in a thread with its own connection and may outlast several heartbeats, so a slow
download does not hold them up.
"""

from functools import partial

from broker.common.clock import boottime_ms
from broker.common.errors import MeshError
from broker.common.text import TEXT_LENGTH_MAX
from broker.wire.cluster import copy_transfer as wire
from broker.wire.node import NodeEndpoint
from broker.wire.routes import mesh_routes
from workers.shared.loop import InterruptibleWait, WorkerContext
from workers.shared.peers.parallel_calls import PeerSessionProtocol
from workers.shared.peers.threaded_calls import GRACE_MS, ThreadedCalls

TIMEOUT_MS = 60_000
REQUEST_INTERVAL_MS = 50
"""Uses a fifth of the gateway's rate limit for this address, which renewals and CRLs share."""


class CopyDownload:
    """One download, which lasts until the broker asks for no further chunk."""

    def __init__(
        self, session: PeerSessionProtocol, source: NodeEndpoint, position: wire.CopyPosition
    ) -> None:
        self.source = source
        self.position: wire.CopyPosition | None = position
        self._session = session
        self._calls: ThreadedCalls[wire.CopyPosition, bytes] = ThreadedCalls()
        self._next_request_ms = 0

    def run_until(self, ctx: WorkerContext, waiter: InterruptibleWait, until_ms: int) -> None:
        """Download until `until_ms` or an interruption. `position` is None once it has ended."""
        while True:
            for position, result in self._calls.collect_finished().items():
                report = _build_report(position, result)
                self.position = ctx.ask(report, wire.CopyDownloadPlan).position
            if self.position is None or waiter.stopping():
                return
            now_ms = boottime_ms()
            if not self._calls and now_ms >= self._next_request_ms:
                self._next_request_ms = now_ms + REQUEST_INTERVAL_MS
                self._request(self.position)
            if now_ms >= until_ms:
                return
            wake_ms = until_ms if self._calls else min(until_ms, self._next_request_ms)
            waiter.wait(wake_ms - now_ms, self._calls.wakeup.fileno())

    def close(self) -> None:
        self._calls.close()
        self._session.close()

    def _request(self, position: wire.CopyPosition) -> None:
        fetch = partial(
            self._session.fetch,
            self.source,
            mesh_routes.BACKUP_COPY.path,
            position,
            timeout_s=TIMEOUT_MS / 1000,
            bytes_max=wire.CHUNK_BYTES,
        )
        self._calls.start(position, self._session, fetch, TIMEOUT_MS + GRACE_MS)


def _build_report(position: wire.CopyPosition, result: bytes | Exception) -> wire.StoreCopyChunk:
    if isinstance(result, bytes):
        return wire.StoreCopyChunk(position, result)
    detail = result.detail if isinstance(result, MeshError) else repr(result)
    return wire.StoreCopyChunk(position, failure=f"the download failed: {detail}"[:TEXT_LENGTH_MAX])

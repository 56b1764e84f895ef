"""What a broker does while it waits for its PostgreSQL server at startup.

It acts as a plain member on an empty scratch ledger, so that the host's services keep learning of
revocations from the primary. It loads no CA key and takes no part in elections. It serves only the
workers that carry a revocation, and answers every other request with the reason for waiting.
"""

from collections.abc import Callable

from broker.common.clock import boottime_ms
from broker.common.errors import StorageError, UnavailableError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.storage_health import request_sync_if_offline
from broker.server.engine.processes.registry import release_expired_or_dead_worker_leases
from broker.server.ledger.ledger import Ledger
from broker.server.subsystems import Subsystems
from broker.wire.base import Request
from broker.wire.hosts.enrollment import GetCACertificatesAndCRLs, GetCRLChunk
from broker.wire.hosts.roster import GetTrustBundle
from broker.wire.ids import Service
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat
from broker.wire.reasons import Reason
from broker.wire.revocation.checks import GetCheckState
from broker.wire.revocation.site_lists import GetSiteLists

RETRY_MS = 2_000
SERVED_WORKERS = frozenset({Service.ROSTER_SYNC, Service.RENEWAL})
GATEWAY_REQUESTS = (
    RegisterWorker,
    WorkerHeartbeat,
    Goodbye,
    GetCheckState,
    GetSiteLists,
    GetCACertificatesAndCRLs,
    GetCRLChunk,
    GetTrustBundle,
)


class DatabaseWait:
    """The periodic tasks and the access rule of a waiting broker.

    Attributes:
        ledger: The real ledger, once it has been opened.
    """

    def __init__(
        self, member: Subsystems, open_ledger: Callable[[], Ledger], failure: StorageError
    ) -> None:
        self.ledger: Ledger | None = None
        self._member = member
        self._open_ledger = open_ledger
        self._failure = failure
        self._retry_at_ms = boottime_ms() + RETRY_MS
        log(EventName.STORAGE_FAILED, detail=failure.detail, hint=failure.hint)

    def require_served(self, caller: Caller, request: Request) -> None:
        """Raise `UnavailableError` if the request needs the real ledger."""
        service = request.service if isinstance(request, RegisterWorker) else caller.service
        if service is None or service in SERVED_WORKERS:
            return  # an unregistered process is told to register
        if service is not Service.GATEWAY or not isinstance(request, GATEWAY_REQUESTS):
            raise UnavailableError(
                self._failure.detail,
                hint=self._failure.marked_hint,
                retry_after_ms=RETRY_MS // 2,
                reason=Reason.LEDGER_AWAITED,
            )

    def run(self, batch: Batch, now_ms: Millis, now: UnixSeconds) -> None:
        del now
        release_expired_or_dead_worker_leases(self._member.processes, batch, now_ms)
        request_sync_if_offline(self._member.core, batch, now_ms)
        if self.ledger is not None or now_ms < self._retry_at_ms:
            return
        try:
            self.ledger = self._open_ledger()
        except StorageError as failure:
            if failure.detail != self._failure.detail:
                log(EventName.STORAGE_FAILED, detail=failure.detail, hint=failure.hint)
            self._failure = failure
            self._retry_at_ms = boottime_ms() + RETRY_MS

    def get_idle_deadline_ms(self, last_run_ms: Millis, now_ms: Millis) -> int:
        del last_run_ms, now_ms
        return self._retry_at_ms

    def cancel(self) -> None:
        """Close the ledger if it was opened just as the broker was asked to stop."""
        if self.ledger is not None:
            self.ledger.close()
            self.ledger = None

    def flush_state_before_exit(self, batch: Batch, now: UnixSeconds) -> None:
        """Do nothing: the offline copy is already on disk, and the rest is discarded."""

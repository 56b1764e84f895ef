"""What the broker of a rehearsal does: it shows the backup's records, and changes none of them.

It never unlocks the CA key and takes no step of the election, so it has no role to act in.
See `common.rehearsal` for the node's other processes.
"""

from broker.common import rehearsal
from broker.common.errors import LedgerDamagedError
from broker.common.runtime.paths import Paths
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.failover.post_restore import LOCAL_RESTORED
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import RequestHandler
from broker.server.engine.processes.registry import release_expired_or_dead_worker_leases
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.ledger.ledger import Ledger
from broker.wire.authority.ca import GetCAInfo
from broker.wire.authority.policy import GetPolicy
from broker.wire.authority.rollover import GetRollover
from broker.wire.certificates.acme import GetACMEEndpoints
from broker.wire.certificates.service_page import GetService
from broker.wire.cluster.audit import ListAudit, VerifyAudit
from broker.wire.hosts.enrollment import GetCACertificatesAndCRLs, GetCRLChunk
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics
from broker.wire.monitoring.notifications import ListNotifications
from broker.wire.monitoring.sharing import GetSharedSettings
from broker.wire.people.dashboard import ReportDashboardSessions
from broker.wire.people.login import GetLogin
from broker.wire.people.ssh import GetSSHTrust
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat
from broker.wire.processes.remote_workers import ListRemoteWorkers
from broker.wire.processes.watchdog import ReportProcesses, RestartProcess

RESTORE_MARKER = b"rehearsal"
"""Stored in place of a `RestoreMarker`. No release starts a CA whose marker it cannot read."""

IDLE_INTERVAL_MS = 5_000
_SERVICES = frozenset({Service.CONSOLE, Service.WATCHDOG})
_SUPERVISION = (Goodbye, RegisterWorker, ReportProcesses, RestartProcess, WorkerHeartbeat)
_QUESTIONS = (
    *(GetACMEEndpoints, GetCACertificatesAndCRLs, GetCAInfo, GetLogin, GetPolicy),
    *(
        GetRollover,
        GetSSHTrust,
        GetService,
        GetSharedSettings,
        ListAudit,
    ),
    *(ListNotifications, ListRemoteWorkers, ReportDashboardSessions, VerifyAudit),
    *(GetCRLChunk, GetMetrics),
)
"""Requests that change no record, although their handlers are not declared with `reads`."""


def is_rehearsal_ledger(ledger: Ledger) -> bool:
    return ledger.get_local_value(LOCAL_RESTORED) == RESTORE_MARKER


def require_mark(paths: Paths, ledger: Ledger) -> None:
    """Raise `LedgerDamagedError` if a rehearsal has lost the mark that the other processes obey."""
    if is_rehearsal_ledger(ledger) and not paths.is_rehearsal:
        raise LedgerDamagedError(
            f"this ledger is a rehearsal's, but {paths.home / rehearsal.FILE_NAME} is missing",
            hint="a rehearsal cannot become the CA; create that file again, even empty",
        )


def require_harmless(caller: Caller, handler: RequestHandler) -> None:
    """Raise `ConflictError` unless the request only shows records or supervises this node."""
    is_question = handler.reads or handler.request in _QUESTIONS
    if handler.request not in _SUPERVISION and not (is_question and caller.service in _SERVICES):
        raise rehearsal.build_refusal("act as the CA")


class RehearsalTasks:
    """The only periodic task of a rehearsal, which finds hung workers."""

    def __init__(self, processes: ProcessRegistry) -> None:
        self._processes = processes

    def run(self, batch: Batch, now_ms: Millis, now: UnixSeconds) -> None:
        del now
        release_expired_or_dead_worker_leases(self._processes, batch, now_ms)

    def get_idle_deadline_ms(self, last_run_ms: Millis, now_ms: Millis) -> int:
        del now_ms
        return last_run_ms + IDLE_INTERVAL_MS

    def flush_state_before_exit(self, batch: Batch, now: UnixSeconds) -> None:
        """Do nothing, because a rehearsal has no state to save."""

"""Handlers for worker registration, heartbeats, shutdown and watchdog requests."""

from msgspec.structs import replace

from broker.common import errors
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import ALL_SERVICES, handler
from broker.server.engine.processes.leases import publish_work_available
from broker.server.engine.processes.logic.liveness import find_workers_late_to_register
from broker.server.engine.processes.logic.peer_credentials import (
    ServiceUIDAllowlist,
    parse_unix_peer_credentials,
)
from broker.server.engine.processes.state import ProcessRegistry
from broker.wire.base import Ack
from broker.wire.codec import WIRE_VERSION
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.journal.facts import ActionRefused
from broker.wire.processes import liveness, watchdog


@handler(by=ALL_SERVICES)
def register_worker(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: liveness.RegisterWorker
) -> liveness.WorkerRegistered:
    """Register a worker, releasing the leases of any earlier run of the same instance."""
    if request.wire != WIRE_VERSION:
        raise errors.UnsupportedVersionError(
            f"{request.instance} uses wire version {request.wire}, but this broker uses "
            f"{WIRE_VERSION}",
            hint=t"restart the node after an upgrade: {Command('certmesh restart')}",
        )
    for earlier in processes.workers.register(caller.identity, request, caller.now_ms, caller.key):
        publish_work_available(processes, batch, processes.leases.pop_leases_held_by(earlier))
    timeout_ms = processes.settings.broker.worker_dead_after.ms
    return liveness.WorkerRegistered(
        broker_boot_id=processes.core.boot_id,
        beat_every_ms=max(50, timeout_ms // liveness.HEARTBEATS_PER_DEADLINE),
        node=processes.node.host,
    )


@handler(by=ALL_SERVICES)
def record_worker_heartbeat(
    processes: ProcessRegistry, _batch: Batch, caller: Caller, request: liveness.WorkerHeartbeat
) -> liveness.WorkerHeartbeatReply | DeferredReply:
    """Record a worker's heartbeat and metric samples."""
    processes.core.meter.merge_samples(request.readings)
    known = processes.workers.record_heartbeat(caller.identity, request, caller.now_ms)
    if known and request.quiet:
        return DEFERRED
    return liveness.WorkerHeartbeatReply(broker_boot_id=processes.core.boot_id, registered=known)


@handler(by=ALL_SERVICES)
def unregister_worker(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: liveness.Goodbye
) -> Ack:
    """Record a worker's clean shutdown and release its leases immediately."""
    processes.core.meter.merge_samples(request.readings)
    processes.workers.leave(caller.identity)
    publish_work_available(processes, batch, processes.leases.pop_leases_held_by(caller.identity))
    return Ack()


def release_expired_or_dead_worker_leases(
    processes: ProcessRegistry, batch: Batch, now_ms: Millis
) -> None:
    for worker in processes.workers.update_liveness(now_ms):
        log(EventName.WORKER_LOST, instance=worker.instance, liveness=worker.liveness)
        batch.publish(WorkAvailable(Service.WATCHDOG), even_on_rollback=True)
        if worker.liveness == "dead":
            publish_work_available(
                processes, batch, processes.leases.pop_leases_held_by(worker.identity)
            )
    publish_work_available(processes, batch, processes.leases.pop_expired(now_ms))


@handler(by=Service.WATCHDOG)
def handle_watchdog_process_report(
    processes: ProcessRegistry, _batch: Batch, caller: Caller, request: watchdog.ReportProcesses
) -> watchdog.OverdueProcessesView:
    """Store the process table; return overdue or unregistered workers and pending restarts."""
    processes.programs = {line.program: line for line in request.processes}
    workers = processes.workers.list_all_workers()
    live_instances = {w.instance for w in workers if w.liveness in {"ready", "suspect"}}
    known = live_instances | {w.pid for w in workers}
    uptime_ms = Millis(caller.now_ms - processes.core.started_ms)
    overdue = (
        watchdog.OverdueProcess(w.instance, w.pid, w.boot_id, caller.now_ms - w.seen_ms)
        for w in processes.workers.list_unresponsive_local_workers()
    )
    return watchdog.OverdueProcessesView(
        (*overdue, *find_workers_late_to_register(request.processes, known, uptime_ms)),
        processes.restarts.pending(processes.programs, caller.now_ms),
        tuple(line.pid for line in request.processes if line.pid in known),
        keyless=processes.node.role == "member" and not processes.node.mesh_view.nominated,
        needs_validator=bool(processes.settings.listen.acme) or processes.has_guest_probes(),
        needed=processes.list_needed_programs(),
        unneeded=processes.list_unneeded_programs(),
        restart_locks_ca=processes.restart_locks_ca(),
    )


@handler(by=Service.CONSOLE)
def queue_process_restart(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: watchdog.RestartProcess
) -> Ack:
    """Queue a restart, which the watchdog receives in the reply to its next report.

    Raises:
        UnavailableError: The watchdog is not responding.
        NotFoundError: The process does not exist.
        ConflictError: The process is stopping.
    """
    if not processes.workers.has_live_worker(Service.WATCHDOG):
        raise errors.UnavailableError(
            "cannot restart the process: the watchdog is not responding",
            hint=t"{Command('certmesh ps')}; {Command('certmesh up')}",
        )
    line = processes.programs.get(request.process)
    if line is None:
        raise errors.NotFoundError(
            f"this node has no process named {request.process}", hint=Command("certmesh ps")
        )
    if line.state == "STOPPING":
        raise errors.ConflictError(
            f"{request.process} is being stopped", hint=Command("certmesh ps")
        )
    restart = watchdog.PendingProcessRestart(line.program, line.pid, request.operator)
    start_ms = caller.now_ms
    if line.program == "broker":
        start_ms = processes.before_broker_restart(batch, caller.now_ms)
    processes.restarts.add(restart, caller.request_id, start_ms)
    batch.publish(WorkAvailable(Service.WATCHDOG), even_on_rollback=True)
    return Ack()


DENIAL_LOG_INTERVAL_MS = 10_000
"""Minimum interval between log and journal entries for the same user and service."""


def authenticate_worker_registration(
    processes: ProcessRegistry,
    batch: Batch,
    caller: Caller,
    request: liveness.RegisterWorker,
    service_users: ServiceUIDAllowlist | None,
) -> liveness.RegisterWorker:
    """Check a local registration's user, and replace its PID with the one the kernel reports.

    Raises:
        ForbiddenError: The user may not register as this service. The attempt is logged.
    """
    if service_users is None or caller.key:
        return request
    try:
        peer = service_users.authorize_peer(request.service, caller.address)
    except errors.ForbiddenError as error:
        _record_denied_registration(processes, batch, caller, request, error)
        raise
    return replace(request, pid=peer.pid) if peer.pid else request


def _record_denied_registration(
    processes: ProcessRegistry,
    batch: Batch,
    caller: Caller,
    request: liveness.RegisterWorker,
    error: errors.ForbiddenError,
) -> None:
    peer = parse_unix_peer_credentials(caller.address)
    actor = f"uid {peer.uid}" if peer else "unknown"
    key = ("seat", actor, request.service.value)
    if not processes.core.error_throttle.allow(key, caller.now_ms, DENIAL_LOG_INTERVAL_MS):
        return
    log(EventName.WORKER_REFUSED, service=request.service.value, user=actor, code=error.code)
    if processes.node.is_active_primary:
        batch.append(ActionRefused("ready", request.service.value, error.code.value), actor)

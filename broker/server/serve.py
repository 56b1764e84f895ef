"""Run the broker: take the lock, open the ledger, bind the sockets and start the loop."""

import sys
from contextlib import closing, nullcontext, suppress
from functools import partial

import zmq

from broker.common.errors import ConflictError, LedgerDamagedError, StorageError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.files import ensure_private_directory
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log, setup_logs
from broker.common.runtime.paths import Paths
from broker.common.runtime.signals import StopSignal
from broker.common.runtime.sockets import (
    bind_control_router,
    bind_event_publisher,
    bind_request_router,
)
from broker.common.settings.sections import Settings
from broker.common.settings.users import get_uids_by_service
from broker.server.authority.signing.bundle import LOCAL_BUNDLE
from broker.server.cluster.backup.rehearsal import RehearsalTasks
from broker.server.dispatch_hooks import build_dispatcher
from broker.server.engine.core.fd_guard import open_fd_exhaustion_guard
from broker.server.engine.core.lock import hold_broker_lock
from broker.server.engine.core.loop import BrokerLoop, PeriodicRunner
from broker.server.engine.node import ledger_factory
from broker.server.engine.node.membership import get_local_node_name
from broker.server.engine.processes.logic.peer_credentials import ServiceUIDAllowlist
from broker.server.engine.processes.remote_socket import open_remote_worker_listener
from broker.server.ledger.ledger import Ledger
from broker.server.ledger_wait import DatabaseWait
from broker.server.periodic import PeriodicTasks
from broker.server.subsystems import Subsystems, build_subsystems, build_waiting_subsystems


def run_broker_until_stopped(settings: Settings, paths: Paths) -> int:
    """Run the broker until it receives a stop signal, and return the exit status."""
    setup_logs(settings, "broker")
    try:
        with hold_broker_lock(paths.lock):
            _make_run_directory(paths)
            return _serve_with_lock_held(settings, paths)
    except (ConflictError, LedgerDamagedError, StorageError) as error:
        sys.stderr.write(f"certmesh broker: {error.detail}. {error.hint}\n")
        log(EventName.CONFIG_REJECTED, detail=error.detail, hint=error.hint)
        return Exit.TEMPORARY if isinstance(error, ConflictError) else Exit.FAILED


def _make_run_directory(paths: Paths) -> None:
    try:
        ensure_private_directory(paths.broker_runtime_dir)
    except OSError as error:
        raise StorageError(
            f"cannot use {paths.broker_runtime_dir}: {error.strerror}",
            hint="make it writable for this user, or set node.run_dir",
        ) from error


def _serve_with_lock_held(settings: Settings, paths: Paths) -> int:
    ledger = _open_ledger(settings, paths)
    if ledger is None:
        return Exit.OK
    with closing(ledger):
        _serve(build_subsystems(settings, paths, ledger))
    log(EventName.PROCESS_STOPPING, reason="stop requested")
    return Exit.OK


def _serve(subsystems: Subsystems, wait: DatabaseWait | None = None) -> None:
    """Bind the sockets, and serve until a stop signal or until `wait` has opened the ledger."""
    paths = subsystems.core.paths
    service_users = ServiceUIDAllowlist(get_uids_by_service(subsystems.core.settings.users))
    with StopSignal() as stop, zmq.Context() as context:
        control = bind_control_router(context, paths.control_socket, service_users.allowed_uids)
        requests = bind_request_router(context, paths.requests_socket, service_users.allowed_uids)
        events = bind_event_publisher(context, paths.events_socket, service_users.allowed_uids)
        if wait is None:
            role = subsystems.node.role
            keys = subsystems.authority.keys
            log(EventName.BROKER_STARTED, role=role, ca=keys.state)
        try:
            listeners = {
                paths.control_socket: control,
                paths.requests_socket: requests,
                paths.events_socket: events,
            }
            listener = open_remote_worker_listener(subsystems.processes)
            with (
                nullcontext() if wait else listener as remote,
                open_fd_exhaustion_guard(context, listeners) as fd_guard,
            ):
                sockets = {"control": control, "requests": requests, "events": events}
                require_served = wait.require_served if wait else None
                BrokerLoop(
                    build_dispatcher(subsystems, service_users, require_served),
                    wait or build_periodic_tasks(subsystems),
                    **sockets,
                    remote=remote,
                    fd_guard=fd_guard,
                ).run(stop, lambda: wait is not None and wait.ledger is not None)
                if wait is not None and stop.requested():
                    wait.cancel()
        finally:
            for socket in (control, requests, events):
                socket.close()


def build_periodic_tasks(subsystems: Subsystems) -> PeriodicRunner:
    if subsystems.core.paths.is_rehearsal:
        return RehearsalTasks(subsystems.processes)
    return PeriodicTasks(subsystems)


def _open_ledger(settings: Settings, paths: Paths) -> Ledger | None:
    """Open the ledger, waiting for its database server. Return None if stopped while waiting.

    The server may start later than this machine, and giving up would need manual intervention. A
    SQLite file that cannot be opened is not retried.
    """
    name = get_local_node_name(settings)
    open_ledger = partial(ledger_factory.open_and_verify, settings, paths, node=name)
    if not settings.broker.database:
        file = open_ledger()
        if file.get_local_value(LOCAL_BUNDLE):  # otherwise see `recall_revocations`
            with suppress(OSError):
                paths.offline_copy.unlink()
        return file
    ledger_factory.reject_two_backends(settings, paths)
    ledger: Ledger | None
    try:
        ledger = open_ledger()
    except StorageError as failure:
        with ledger_factory.open_scratch_ledger(paths, node=name) as scratch:
            member = build_waiting_subsystems(settings, paths, scratch)
            wait = DatabaseWait(member, open_ledger, failure)
            _serve(member, wait)
        ledger = wait.ledger
    if ledger is not None:
        ledger.use_offline_copy(paths.offline_copy)
    return ledger

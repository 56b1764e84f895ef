"""Run the broker: take the lock, open the ledger, bind the sockets and start the loop."""

import select
import sys

import zmq

from broker.core.fd_guard import open_fd_exhaustion_guard
from broker.core.lock import hold_broker_lock
from broker.core.loop import BrokerLoop
from broker.dispatch_hooks import build_dispatcher
from broker.errors import ConflictError, LedgerDamagedError, StorageError
from broker.ledger.ledger import Ledger
from broker.node import ledger_factory
from broker.node.membership import get_local_node_name
from broker.periodic import PeriodicTasks
from broker.processes.logic.peer_credentials import ServiceUIDAllowlist
from broker.processes.remote_socket import open_remote_worker_listener
from broker.runtime.exit_codes import Exit
from broker.runtime.files import ensure_private_directory
from broker.runtime.log_events import EventName
from broker.runtime.logs import log, setup_logs
from broker.runtime.paths import Paths
from broker.runtime.signals import StopSignal
from broker.runtime.sockets import bind_control_router, bind_event_publisher, bind_request_router
from broker.runtime.startup_status import clear_startup_status, write_startup_status
from broker.settings.sections import Settings
from broker.settings.users import get_uids_by_service
from broker.subsystems import build_subsystems

DATABASE_RETRY_S = 2.0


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
    ledger = _open_ledger_with_retry(settings, paths)
    if ledger is None:
        return Exit.OK
    subsystems = build_subsystems(settings, paths, ledger)
    service_users = ServiceUIDAllowlist(get_uids_by_service(settings.users))
    with StopSignal() as stop, zmq.Context() as context:
        control = bind_control_router(context, paths.control_socket, service_users.allowed_uids)
        requests = bind_request_router(context, paths.requests_socket, service_users.allowed_uids)
        events = bind_event_publisher(context, paths.events_socket, service_users.allowed_uids)
        log(EventName.BROKER_STARTED, role=subsystems.node.role, ca=subsystems.authority.keys.state)
        try:
            listeners = {
                paths.control_socket: control,
                paths.requests_socket: requests,
                paths.events_socket: events,
            }
            with (
                open_remote_worker_listener(subsystems.processes) as remote,
                open_fd_exhaustion_guard(context, listeners) as fd_guard,
            ):
                sockets = {"control": control, "requests": requests, "events": events}
                request_dispatcher = build_dispatcher(subsystems, service_users)
                BrokerLoop(
                    request_dispatcher,
                    PeriodicTasks(subsystems),
                    **sockets,
                    remote=remote,
                    fd_guard=fd_guard,
                ).run(stop)
        finally:
            for socket in (control, requests, events):
                socket.close()
            ledger.close()
    log(EventName.PROCESS_STOPPING, reason="stop requested")
    return Exit.OK


def _open_ledger_with_retry(settings: Settings, paths: Paths) -> Ledger | None:
    """Open the ledger, waiting for its database server. Return None if stopped while waiting.

    The server may start later than this machine, and giving up would need manual intervention. A
    SQLite file that cannot be opened is not retried.
    """
    if not settings.broker.database:
        return ledger_factory.open_and_verify(settings, paths, node=get_local_node_name(settings))
    ledger_factory.reject_two_backends(settings, paths)
    last_detail = ""
    try:
        with StopSignal() as stop:
            while True:
                try:
                    return ledger_factory.open_and_verify(
                        settings, paths, node=get_local_node_name(settings)
                    )
                except StorageError as error:
                    if error.detail != last_detail:
                        log(EventName.STORAGE_FAILED, detail=error.detail, hint=error.hint)
                        write_startup_status(paths, error)
                    last_detail = error.detail
                if select.select([stop], [], [], DATABASE_RETRY_S)[0] and stop.requested():
                    return None
    finally:
        clear_startup_status(paths)

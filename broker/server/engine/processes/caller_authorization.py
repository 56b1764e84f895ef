"""Identify and authorize the sender of a broker request.

Local processes are authenticated by Unix user and remote workers by CURVE key. Each handler lists
the services that may call it.
"""

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import ForbiddenError, UnregisteredError
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.dispatch import IncomingMessage
from broker.server.engine.core.handler import RequestHandler
from broker.server.engine.processes import remote
from broker.server.engine.processes.logic.peer_credentials import (
    ServiceUIDAllowlist,
    make_local_connection_id,
)
from broker.server.engine.processes.logic.remote import may_send_request
from broker.server.engine.processes.registry import authenticate_worker_registration
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.rules.policy.operators import require_operator_name
from broker.wire.base import Request
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat


def identify_caller(
    processes: ProcessRegistry, incoming: IncomingMessage, request_id: bytes, ttl_ms: int
) -> Caller:
    """Identify the sender of a message."""
    grant = None
    identity = incoming.identity
    if incoming.key:
        connection = remote.look_up_connection(processes, incoming.key, incoming.identity)
        grant = connection.grant
        identity = connection.identity
    elif incoming.address:
        identity = make_local_connection_id(incoming.identity, incoming.address)
    return Caller(
        identity=identity,
        socket=incoming.socket,
        service=processes.workers.get_worker_service(identity),
        request_id=request_id,
        ttl_ms=ttl_ms,
        now_ms=boottime_ms(),
        now=wall_clock_s(),
        route=incoming.identity,
        key=incoming.key,
        grant=grant,
        address=incoming.address,
    )


def authorize_request(
    processes: ProcessRegistry,
    batch: Batch,
    caller: Caller,
    request: Request,
    handler: RequestHandler,
    service_users: ServiceUIDAllowlist | None,
) -> Request:
    """Authorize a request and return it with its untrusted fields normalized.

    Raises:
        UnregisteredError: The process has not registered.
        ForbiddenError: Its service may not send this request, or a required operator is missing.
        MeshError: A remote worker's key or registration was rejected.
    """
    if caller.key:
        request = remote.authorize_remote_request(processes, caller, request)
    elif isinstance(request, RegisterWorker):
        request = authenticate_worker_registration(processes, batch, caller, request, service_users)
    if caller.service is None and not isinstance(
        request, RegisterWorker | WorkerHeartbeat | Goodbye
    ):
        raise UnregisteredError(
            "this process is not registered with the broker", hint="register with the broker first"
        )
    _check_service_may_send_request(processes, caller, request, handler)
    if handler.decision:
        mesh = processes.node.get_mesh_row()
        require_operator_name(mesh.policy if mesh is not None else None, request)
    if not isinstance(request, WorkerHeartbeat):
        processes.workers.record_activity(caller.identity, caller.now_ms)
    return request


def _check_service_may_send_request(
    processes: ProcessRegistry, caller: Caller, request: Request, handler: RequestHandler
) -> None:
    """Raise ForbiddenError if the service may not send this request over its connection."""
    service = caller.service
    if service is None or may_send_request(
        service, handler.allowed_services, by_key=bool(caller.key)
    ):
        return
    error = ForbiddenError(f"{service} may not send {type(request).__name__}")
    if caller.key:
        remote.log_denied_request(processes, caller, error)
    raise error

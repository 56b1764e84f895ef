"""Manage the grants that authorize renewal workers on other machines.

The grant is checked on every message, so revoking it takes effect at the worker's next message. An
idle worker loses its work leases within a second. Messages sent with a revoked key have no effect,
not even on liveness. Grants and revocations can be reconciled after a split brain, so even a
primary in restricted (caretaker) mode may do both. A grant is bound to one CURVE key, once, over
mutual TLS. A different key needs a new grant from an operator.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from broker.common import errors
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.text import quote_if_unprintable
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.core.logic.remote_grant import RemoteWorkerGrant
from broker.server.engine.peers.peer_auth import authorize_member
from broker.server.engine.processes.leases import publish_work_available
from broker.server.engine.processes.logic import remote
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.ledger.rows import MemberRow, WorkerGrantRow
from broker.wire.base import Request
from broker.wire.ids import Service
from broker.wire.journal import facts
from broker.wire.processes import remote_workers as wire
from broker.wire.processes.liveness import Goodbye, RegisterWorker, WorkerHeartbeat

DENIAL_LOG_INTERVAL_MS = 10_000
"""Minimum interval between log entries for the same rejected key."""


class RemoteConnection(msgspec.Struct, frozen=True):
    """The sender of a remote message: its CURVE key and that key's remote worker grant."""

    key: str
    grant: RemoteWorkerGrant | None
    identity: bytes


def look_up_connection(processes: ProcessRegistry, key: str, route: bytes) -> RemoteConnection:
    """Look up the current grant for a CURVE connection.

    Args:
        processes: The process registry.
        key: The connection's authenticated public key, as 64 hex digits.
        route: The connection's routing identity.
    """
    grant = processes.grant_of(key)
    return RemoteConnection(key, grant, remote.make_remote_connection_id(grant, route))


def authorize_remote_request(
    processes: ProcessRegistry, caller: Caller, request: Request
) -> Request:
    """Authorize a remote worker's request and return it with untrusted fields sanitized.

    Raises:
        RevokedError: The key has no active grant.
        ForbiddenError: The worker tries to register as a local-only service.
        MalformedMessageError: The instance name is invalid.
        BusyError: The machine has too many registered workers.
    """
    try:
        grant = remote.require_grant_allows_request(caller.grant, request)
    except errors.MeshError as error:
        log_denied_request(processes, caller, error)
        raise
    if isinstance(request, RegisterWorker):
        remote.check_workers_per_host_limit(
            processes.workers.count_workers_using_curve_key(caller.key, excluding=caller.identity)
        )
        return replace(
            request,
            instance=remote.format_remote_worker_name(grant, request.instance),
            boot_id=quote_if_unprintable(request.boot_id),
        )
    if isinstance(request, WorkerHeartbeat):
        # Drop the metric samples: they belong to the remote machine's own broker.
        escaped = {
            "last_error": quote_if_unprintable(request.last_error),
            "state": quote_if_unprintable(request.state),
        }
        return replace(request, **escaped, readings=())
    return replace(request, readings=()) if isinstance(request, Goodbye) else request


def log_denied_request(processes: ProcessRegistry, caller: Caller, error: errors.MeshError) -> None:
    """Log a rejected remote request, with rate limiting. Nothing is written to the audit log."""
    if processes.core.error_throttle.allow(
        ("remote", caller.key), caller.now_ms, DENIAL_LOG_INTERVAL_MS
    ):
        host = caller.grant.host if caller.grant else ""
        log(EventName.WORKER_REFUSED, host=host, key=caller.key[:16], code=error.code.value)


def unregister_revoked_workers(processes: ProcessRegistry, batch: Batch) -> None:
    """Unregister remote workers whose grant is no longer active, and release their leases."""
    for worker in processes.workers.list_all_workers():
        if not worker.key:
            continue
        grant = processes.grant_of(worker.key)
        if grant is None or not worker.identity.startswith(
            remote.make_remote_connection_id(grant, b"")
        ):
            processes.workers.leave(worker.identity)
            publish_work_available(
                processes, batch, processes.leases.pop_leases_held_by(worker.identity)
            )


GRANT_ID_BYTES = 8


LISTED_MAX = 512


BIND_DENIAL_LOG_INTERVAL_MS = 3_600_000
"""A worker without a grant retries every few seconds, so record the denial once an hour."""


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def authorize_remote_worker_host(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: wire.AuthorizeRemoteWorker
) -> wire.RemoteWorkerView:
    """Authorize remote renewal workers on a member's machine, revoking its earlier grants.

    Raises:
        NotFoundError: No active member has this name.
    """
    processes.node.require_active_primary_role()
    member = processes.ledger.member_by_host(request.host)
    if member is None:
        raise errors.NotFoundError(
            f"no active host {request.host!r}", hint=Command("certmesh host list")
        )
    if request.dry_run:
        return wire.RemoteWorkerView(
            grant_id="",
            host=member.host,
            member_id=member.member_id,
            state="enrolled",
            public_key="",
            enrolled_at=caller.now,
            enrolled_by=request.operator,
        )
    _revoke_remote_worker_grants(
        batch, processes.ledger.list_worker_grants_for_member(member.member_id), request.operator
    )
    grant_id = processes.core.random_bytes(GRANT_ID_BYTES).hex()
    batch.append(
        facts.RemoteWorkerHostAuthorized(grant_id, member.member_id, member.host), request.operator
    )
    _log_after_commit(batch, EventName.WORKER_ENROLLED, member.host, request.operator)
    (row, *_) = processes.ledger.list_worker_grants_for_member(member.member_id)
    return _build_remote_worker_view(processes, row)


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def revoke_remote_worker_host(
    processes: ProcessRegistry, batch: Batch, _caller: Caller, request: wire.RevokeRemoteWorker
) -> wire.RemoteWorkerView:
    """Revoke a machine's grants. Its workers are rejected at their next request.

    Raises:
        NotFoundError: The machine has no active grant.
    """
    processes.node.require_active_primary_role()
    member = processes.ledger.member_by_host(request.host)
    grants = (
        processes.ledger.list_worker_grants_for_member(member.member_id)
        if member is not None
        else []
    )
    if not grants:
        raise errors.NotFoundError(
            f"no renewal worker on {request.host!r} is authorized",
            hint=Command("certmesh worker list"),
            already=any(row.host == request.host for row in processes.ledger.workers(LISTED_MAX)),
        )
    if not request.dry_run:
        _revoke_remote_worker_grants(batch, grants, request.operator)
        _log_after_commit(batch, EventName.WORKER_REVOKED, grants[0].host, request.operator)
    return _build_remote_worker_view(processes, grants[0], over=True)


@handler(by=Service.CONSOLE, forward=True)
def list_remote_workers(
    processes: ProcessRegistry, _batch: Batch, _caller: Caller, _request: wire.ListRemoteWorkers
) -> wire.RemoteWorkersView:
    """Return the most recent remote worker grants, including revoked ones."""
    processes.node.require_key_holder_role()
    rows = processes.ledger.workers(LISTED_MAX)
    views = tuple(_build_remote_worker_view(processes, row) for row in rows)
    return wire.RemoteWorkersView(workers=views, listen=processes.remote_port.listen)


@handler(by=Service.GATEWAY, remembered=True)
def register_remote_worker_public_key(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: wire.RegisterRemoteWorkerKey
) -> wire.RemoteWorkerConnectionInfo:
    """Bind a machine's CURVE key to its grant and return the endpoint to connect to.

    Raises:
        NotPrimaryError: This node is not the active primary.
        RevokedError: The member was revoked.
        ForbiddenError: The machine has no grant, or its grant is bound to a different key.
        KeyRejectedError: The key was used with another grant.
        UnavailableError: The listener for remote workers is not open.
    """
    node = processes.node
    node.require_active_primary_role()
    member = authorize_member(node, batch, caller, request.peer)
    try:
        grant = _find_grant_for_key_registration(processes, member, request.public_key)
    except (errors.ForbiddenError, errors.KeyRejectedError) as error:
        key = ("worker", member.member_id, error.code)
        if processes.core.error_throttle.allow(key, caller.now_ms, BIND_DENIAL_LOG_INTERVAL_MS):
            log(EventName.WORKER_REFUSED, host=member.host, detail=error.detail)
            batch.append(facts.ActionRefused("bind-worker", member.host, error.code), member.host)
        raise
    listener = processes.remote_port
    if not listener.port:
        raise errors.UnavailableError(
            f"{node.host} is not listening for remote renewal workers"
            + (f": {listener.error}" if listener.error else ""),
            hint=f"on {node.host}: set workers under [listen], such as 0.0.0.0:7645, and restart",
            retry_after_ms=5000,
        )
    if not grant.public_key:
        batch.append(
            facts.RemoteWorkerKeyRegistered(grant.grant_id, grant.member_id, request.public_key),
            member.host,
        )
        _log_after_commit(batch, EventName.WORKER_BOUND, member.host, member.host)
    return wire.RemoteWorkerConnectionInfo(
        port=listener.port, server_key=listener.server_key, grant_id=grant.grant_id
    )


def _find_grant_for_key_registration(
    processes: ProcessRegistry, member: MemberRow, public_key: str
) -> WorkerGrantRow:
    """Return the member's remote worker grant for this CURVE key, or an unbound grant."""
    grants = processes.ledger.list_worker_grants_for_member(member.member_id)
    bound = next((row for row in grants if row.public_key == public_key), None)
    if bound is not None:
        return bound
    unbound = next((row for row in grants if not row.public_key), None)
    if unbound is not None and not processes.ledger.was_worker_key_ever_registered(public_key):
        return unbound
    hint = Command(f"certmesh worker enroll {member.host}", on="the CA")
    if unbound is not None:
        raise errors.KeyRejectedError(
            f"this worker key of {member.host} was already used with another grant",
            hint="wait for the worker to generate a new key",
        )
    if grants:
        raise errors.ForbiddenError(
            f"the grant for {member.host} is bound to a different key", hint=hint
        )
    raise errors.ForbiddenError(f"renewal workers on {member.host} are not authorized", hint=hint)


def _revoke_remote_worker_grants(
    batch: Batch, grants: Iterable[WorkerGrantRow], operator: str
) -> None:
    """Revoke remote worker grants in the journal. A periodic check then ends their leases."""
    for row in grants:
        batch.append(
            facts.RemoteWorkerGrantRevoked(row.grant_id, row.member_id, row.host), operator
        )


def _build_remote_worker_view(
    processes: ProcessRegistry, row: WorkerGrantRow, *, over: bool = False
) -> wire.RemoteWorkerView:
    active_state = "bound" if row.public_key else "enrolled"
    active = not (row.is_ended or over)
    return wire.RemoteWorkerView(
        grant_id=row.grant_id,
        host=row.host,
        member_id=row.member_id,
        state=active_state if active else "revoked",
        public_key=row.public_key,
        enrolled_at=row.enrolled_at,
        enrolled_by=row.enrolled_by,
        connected=processes.workers.count_workers_using_curve_key(row.public_key)
        if active and row.public_key
        else 0,
        renewals=processes.remote_renewals[row.grant_id],
    )


def _log_after_commit(batch: Batch, event: EventName, host: str, actor: str) -> None:
    batch.after_commit.append(lambda: log(event, host=host, actor=actor))

"""Lease work to workers and record the results, rejecting stale leases at the write.

Each subsystem defines its work items and handles their results through a
`engine.processes.state.LeasableWorkCallbacks`.
"""

from collections.abc import Iterable
from functools import partial

from broker.common.errors import ForbiddenError
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.processes.logic.lease import WorkLease
from broker.server.engine.processes.state import BoundLeasableWorkCallbacks, ProcessRegistry
from broker.wire.base import Ack
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.messages import AnyReply
from broker.wire.processes import work as wire

LEASING_SERVICES = frozenset(
    {
        Service.APPROVAL,
        Service.NOTIFY,
        Service.REMOTE_RENEWAL,
        Service.RENEWAL,
        Service.VALIDATOR,
    }
)
"""Services that may lease work."""
LEASE_MS = 60_000
"""Initial lease duration. A worker loses the item unless it extends the lease in time."""
LEASE_MS_MAX = 600_000


@handler(by=LEASING_SERVICES)
def lease_next_work_item_to_caller(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: wire.LeaseWork
) -> wire.LeaseWorkReply:
    """Lease the highest-priority available item to the caller."""
    assert caller.service is not None
    source = processes.work[caller.service]
    if not request.local and source.has_local_work(caller):
        return wire.LeaseWorkReply(None, next_in_ms=0, local_waits=True)
    for key, item in source.offers(caller):
        if processes.leases.is_item_leased(key):
            continue
        grant = processes.leases.grant_lease(
            key, item, caller.identity, now_ms=caller.now_ms, ttl_ms=LEASE_MS
        )
        batch.on_rollback.append(partial(processes.leases.remove_lease_if_present, grant))
        _find_work_source_for_item(processes, item)[1].on_leased(batch, caller, grant)
        return wire.LeaseWorkReply(wire.Lease(grant.lease_id, LEASE_MS, item), next_in_ms=0)
    return wire.LeaseWorkReply(None, next_in_ms=source.next_poll_ms(caller))


@handler(by=LEASING_SERVICES)
def extend_lease(
    processes: ProcessRegistry, _batch: Batch, caller: Caller, request: wire.ExtendLease
) -> Ack:
    """Extend a work lease.

    A work lease for renewing a member's certificate lasts at most `LEASE_MS_MAX` in total. The
    member cannot request its own renewal while a worker holds that lease, so a hung worker must not
    be able to keep the lease until the certificate expires.
    """
    ttl_ms = min(max(request.ttl_ms, 1), LEASE_MS_MAX)
    grant = processes.leases.require_active_lease(request.lease_id, caller.identity, caller.now_ms)
    if isinstance(grant.item, wire.RenewMember):
        ttl_ms = min(ttl_ms, grant.granted_ms + LEASE_MS_MAX - caller.now_ms)
    processes.leases.extend(request.lease_id, caller.identity, now_ms=caller.now_ms, ttl_ms=ttl_ms)
    return Ack()


@handler(by=LEASING_SERVICES)
def release_lease(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: wire.ReleaseLease
) -> Ack:
    """End a lease without a result and make the item available again."""
    grant = processes.leases.pop_active_lease(request.lease_id, caller.identity, caller.now_ms)
    _find_work_source_for_item(processes, grant.item)[1].on_released(batch, caller, grant)
    publish_work_available(processes, batch, (grant,))
    return Ack()


def publish_work_available(
    processes: ProcessRegistry, batch: Batch, grants: Iterable[WorkLease]
) -> None:
    """Notify workers that the items of these ended work leases can be leased again."""
    for grant in grants:
        batch.publish(
            WorkAvailable(_find_work_source_for_item(processes, grant.item)[0]),
            even_on_rollback=True,
        )


def _find_work_source_for_item(
    processes: ProcessRegistry, item: wire.WorkItem
) -> tuple[Service, BoundLeasableWorkCallbacks]:
    return next(entry for entry in processes.work.items() if isinstance(item, entry[1].kinds))


@handler(by=LEASING_SERVICES, remembered=True, always=True)
def record_leased_work_result(
    processes: ProcessRegistry, batch: Batch, caller: Caller, request: wire.CompleteWork
) -> Ack:
    """Record the outcome of leased work; the lease ends with the commit."""
    grant = processes.leases.close(request.lease_id, caller.identity, caller.now_ms)
    # Keep the item reserved until the result is committed, so that it is not leased again.
    batch.after_commit.append(lambda: processes.leases.remove_lease_if_present(grant))
    batch.on_rollback.append(lambda: processes.leases.restore_lease_after_rollback(grant.lease_id))
    _find_work_source_for_item(processes, grant.item)[1].on_result(
        batch, caller, grant, request.result
    )
    return Ack()


def finish_task_and_reply(
    processes: ProcessRegistry, batch: Batch, grant: WorkLease, reply: AnyReply
) -> None:
    """After the commit, remove the task that a worker finished and reply to its requester."""
    request_id = next(
        (
            task.request_id
            for task in processes.tasks.all()
            if ("task", task.request_id) == grant.key
        ),
        None,
    )
    if request_id is None:
        return

    def remove_task_and_reply() -> None:
        processes.tasks.remove_task(request_id)
        processes.core.resolve_deferred_reply(request_id, reply)

    batch.after_commit.append(remove_task_and_reply)


def make_wrong_result_type_error(result: wire.WorkResult) -> ForbiddenError:
    """Return the error for a result whose type does not match the leased item."""
    return ForbiddenError(f"{result.__class__.__name__} is not a valid result for this work item")

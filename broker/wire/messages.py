"""The unions of all requests, replies and events, and the envelopes that carry them."""

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING

from broker.wire import (
    access,
    acme,
    api,
    approval,
    audit,
    authority,
    backup,
    backup_copies,
    base,
    checklist,
    copy_transfer,
    dashboard,
    deployments,
    end_access,
    enforcement,
    enrollment,
    events,
    failover,
    failover_probes,
    forwarding,
    guests,
    inventory,
    key_slots,
    liveness,
    login,
    metrics,
    node,
    notifications,
    ocsp,
    policy,
    reclaim,
    recovery_kit,
    remote_workers,
    renewal,
    replication,
    reporters,
    revocation_checks,
    revocation_reports,
    rollover,
    root_key,
    roster,
    service_page,
    sharing,
    ssh,
    tokens,
    twins,
    watchdog,
    work,
)
from broker.wire.base import Body, Message, Reply, Request
from broker.wire.ids import Count, RequestId

_MODULES = (
    *(acme, approval, audit, authority, backup, base, enrollment, failover, failover_probes),
    *(guests, inventory, liveness, metrics, node, notifications, policy, remote_workers, renewal),
    *(dashboard, deployments, enforcement, ocsp, revocation_checks, revocation_reports, sharing),
    access,
    backup_copies,
    login,
    service_page,
    checklist,
    end_access,
    forwarding,
    copy_transfer,
    reclaim,
    reporters,
    recovery_kit,
    *(replication, rollover, root_key, roster, key_slots, ssh, tokens, twins, watchdog, work),
)
"""Every module that defines requests or replies. Messages defined elsewhere cannot be decoded."""

ENDPOINTS = tuple(api.ENDPOINTS)
"""All declared endpoints of the admin API."""


def _build_union_of_subclasses(parent: type[Message]) -> object:
    """Return the union of the subclasses that `_MODULES` define, in definition order."""
    subclasses = [
        value
        for module in _MODULES
        for value in vars(module).values()
        if isinstance(value, type)
        and value.__module__ == module.__name__
        and issubclass(value, parent)
        and value is not parent
    ]
    return reduce(or_, subclasses)


if TYPE_CHECKING:
    # msgspec needs the tagged unions to decode. The base classes are enough for type checking.
    AnyRequest = Request
    AnyReply = Reply
else:
    AnyRequest = _build_union_of_subclasses(Request)
    AnyReply = _build_union_of_subclasses(Reply)

AnyEvent = (
    events.RosterChanged
    | events.BundleChanged
    | events.WorkAvailable
    | events.CALockStateChanged
    | events.RoleChanged
    | events.CertificateChanged
    | events.RosterSyncRequested
    | events.DeploymentsChanged
)


class RequestEnvelope(Body, frozen=True):
    """A request envelope. `request_id` makes retries idempotent; `ttl_ms` is the timeout."""

    request_id: RequestId
    ttl_ms: Count
    request: AnyRequest


class ReplyEnvelope(Body, frozen=True):
    """A reply envelope, with the ID of the request that it answers."""

    request_id: RequestId
    reply: AnyReply

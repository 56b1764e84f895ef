"""The unions of all requests, replies and events, and the envelopes that carry them."""

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING

from broker.wire import api, base, events, node
from broker.wire.authority import ca, key_slots, policy, recovery_kit, rollover, root_key
from broker.wire.base import Body, Message, Reply, Request
from broker.wire.certificates import acme, deployments, guests, inventory, local_names, service_page
from broker.wire.cluster import (
    audit,
    backup,
    backup_copies,
    copy_transfer,
    failover,
    failover_probes,
    forwarding,
    reclaim,
    replication,
    twins,
)
from broker.wire.hosts import approval, enrollment, renewal, roster
from broker.wire.ids import Count, RequestId
from broker.wire.monitoring import checklist, metrics, notifications, reporters, sharing
from broker.wire.people import access, dashboard, end_access, login, lost_lists, sites, ssh, tokens
from broker.wire.processes import liveness, remote_workers, watchdog, work
from broker.wire.revocation import checks as revocation_checks
from broker.wire.revocation import enforcement, ocsp, site_lists
from broker.wire.revocation import reports as revocation_reports

_MODULES = (
    *(base, node),
    *(ca, key_slots, policy, recovery_kit, rollover, root_key),
    *(acme, deployments, guests, inventory, local_names, service_page),
    *(audit, backup, backup_copies, copy_transfer, failover, failover_probes),
    *(forwarding, reclaim, replication, twins),
    *(approval, enrollment, renewal, roster),
    *(checklist, metrics, notifications, reporters, sharing),
    *(access, dashboard, end_access, login, lost_lists, sites, ssh, tokens),
    *(liveness, remote_workers, watchdog, work),
    *(enforcement, ocsp, revocation_checks, revocation_reports, site_lists),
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

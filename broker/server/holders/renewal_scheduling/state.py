"""State of the renewal subsystem: the due queue, rate limits, backoff and pending hook events."""

from collections import deque
from collections.abc import Hashable
from typing import NamedTuple

import msgspec

from broker.server.authority.keys.state import AuthorityState
from broker.server.cluster.failover.state import FailoverState
from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.ledger.rows import CertificateRow, MemberRow
from broker.server.rules.policy.renewal_schedule import Backoff, RenewalRateLimiter
from broker.wire.base import Body
from broker.wire.certificates.deployments import ServiceRenewals
from broker.wire.certificates.service_page import RequestedRenewal
from broker.wire.ids import Hex, Text

DueRow = tuple[MemberRow, CertificateRow]


class StoredHookEventState(Body, frozen=True):
    """Hook event state that `holders.renewal_scheduling.hook_events` stores in the ledger.

    Attributes:
        waiting: Events whose hooks have not run yet.
        roots: Pins of the roots in the chain file at the last `ca_changed` check.
        revoked: The member ID for which `revoked` has already fired.
        lists: SHA-256 of the CRL file at the last `crl_changed` event.
    """

    waiting: tuple[Text, ...] = ()
    roots: tuple[Hex, ...] = ()
    revoked: Hex = ""
    lists: Hex = ""


class HookEventCache(msgspec.Struct):
    """The cached hook events, and markers that let unchanged inputs be skipped.

    `crl_stat` is the inode, modification time and size of the CRL file when it was last read.
    """

    events: StoredHookEventState | None = None
    revocation_key: tuple[object, ...] = ()
    crl_stat: tuple[int, ...] = ()


class RenewalRefusal(NamedTuple):
    """Why and when the CA refused an expired host, whose newest certificate was then `serial`."""

    detail: str
    serial: str
    at: int


class AskedRenewal(NamedTuple):
    """What the primary remembers of a request to renew a service that then had `serial`."""

    request_id: str
    serial: str
    progress: RequestedRenewal
    chain: str = ""


class RenewalState(Subsystem):
    """State of the renewal subsystem, for members' certificates and this node's own.

    Attributes:
        due: Online members to renew now, read from the ledger in pages up to `due_after`.
        due_not_before_ms: Earliest time for the next ledger scan.
        due_wake_ms: Earliest time at which a rate-limited or backing-off member becomes ready.
        backoff: Backoff after failed attempts, by work key.
        rate_limiter: The last attempt for each host.
        force_renewal: A renewal of this node was requested regardless of its due date.
        forced_after_lease: The newest lease ID at the time of that request.
        own_failure: Why this node's last renewal failed, or "".
        was_valid: Whether this node's certificate was valid at the previous tick, or when an
            attempt began that has failed since.
        was_primary: Whether this node was the active primary at the previous tick.
        outdated: The serial of this node's certificate if it lacks names.
        hook_events: Pending hook events.
        refusals: See `holders.renewal_scheduling.refusals`. The keys are member IDs.
        asked: On the primary, the last requested renewal of each service, by member ID and label.
        offered: The renewals that the primary last asked this node for.
        taken: The IDs of those among them that the renewal worker has had.
    """

    core: CoreState
    node: NodeState
    processes: ProcessRegistry
    authority: AuthorityState
    failover: FailoverState
    due: deque[DueRow] = msgspec.field(default_factory=deque)
    due_after: tuple[int, str] = (-1, "")
    due_not_before_ms: int = 0
    due_wake_ms: int = 0
    backoff: dict[Hashable, Backoff] = msgspec.field(default_factory=dict)
    rate_limiter: RenewalRateLimiter = msgspec.field(default_factory=RenewalRateLimiter)
    force_renewal: bool = False
    forced_after_lease: int = 0
    own_failure: str = ""
    was_valid: bool = True
    was_primary: bool = False
    outdated: str = ""
    hook_events: HookEventCache = msgspec.field(default_factory=HookEventCache)
    refusals: dict[str, RenewalRefusal] = msgspec.field(default_factory=dict)
    asked: dict[tuple[str, str], AskedRenewal] = msgspec.field(default_factory=dict)
    offered: ServiceRenewals = ()
    taken: frozenset[str] = frozenset()

    def request_forced_renewal(self) -> None:
        """Have the next renewal worker renew this node's certificate, even if it is not due."""
        self.force_renewal = True
        self.forced_after_lease = self.processes.leases.last_lease_id

    def complete_forced_renewal(self, lease_id: int) -> None:
        """Clear the forced-renewal flag, unless it was set after work lease `lease_id` began."""
        if lease_id > self.forced_after_lease:
            self.force_renewal = False

    def cancel_forced_renewal(self) -> None:
        self.force_renewal = False

    def force_renewal_and_clear_failure(self) -> None:
        """Force a renewal of this node's certificate and clear its last failure."""
        self.request_forced_renewal()
        self.own_failure = ""

    def clear_member_renewal_queues(self) -> None:
        """Empty the queue of members due for renewal, because another node is now the primary."""
        self.due.clear()

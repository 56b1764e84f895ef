"""The decider (approval backend) interface, and the `deny` and `queue` deciders.

A decider returns a `ApprovalResult`, or None if the process is stopping and another worker should
take the request. Any exception counts as a denial.
"""

from typing import TYPE_CHECKING, Protocol

from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.wire.processes.work import ApprovalResult, RequestApproval
from workers.approval.prompt_rules import AUTO_DENY_REASON, make_denial, make_leave_pending_result

if TYPE_CHECKING:
    from workers.shared.peers.threaded_calls import Waiter


class ApprovalDecider(Protocol):
    """Decides one join request at a time, and may block for a long time.

    A decider must wait through `waiter`, which renews the lease. The waiter raises `LeaseLostError`
    if the request was reassigned to another worker.
    """

    def decide(self, item: RequestApproval, waiter: Waiter) -> ApprovalResult | None:
        """Return the decision on a join request, or None to hand it back undecided."""
        ...


class DenyAllDecider:
    """Denies and logs every request. The safe default when no operator can be prompted."""

    def decide(self, item: RequestApproval, waiter: Waiter) -> ApprovalResult | None:
        del waiter
        log(EventName.APPROVAL_DENIED, level="warning", host=item.host, reason=AUTO_DENY_REASON)
        return make_denial(AUTO_DENY_REASON)


class LeavePendingDecider:
    """Leaves each request pending, for `certmesh approval` or the dashboard to decide."""

    def decide(self, item: RequestApproval, waiter: Waiter) -> ApprovalResult | None:
        del waiter
        log(EventName.APPROVAL_DEFERRED, host=item.host, approval_id=item.approval_id)
        return make_leave_pending_result()

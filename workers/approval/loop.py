"""The approval worker's loop: lease a pending join request, decide it, and report the result.

The broker has already verified the request's credential, and holds no lock while a decision is
pending. If a worker dies, its lease expires and another worker gets the request.
"""

from broker.common.errors import ForbiddenError, LeaseLostError, NoMeshError, NotPrimaryError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log, log_crash
from broker.wire.base import Ack, Event
from broker.wire.events import WorkAvailable
from broker.wire.hosts.approval import ApprovalListView, ListApprovals
from broker.wire.ids import Service
from broker.wire.processes import work as wire
from workers.approval import prompt_rules
from workers.approval.decider import ApprovalDecider
from workers.approval.lease_renewer import LeaseRenewer
from workers.shared.loop import IterationResult, WorkerContext

PERIOD_MS = 10_000
PAUSE_MS_MIN = 250
COMPLETE_TIMEOUT_MS = 15_000
RELEASE_TIMEOUT_MS = 300
DEFERRED_MAX = 1024


class ApprovalLoop:
    """Worker loop that passes pending join requests to a `ApprovalDecider`."""

    service = Service.APPROVAL
    wake_events: tuple[type[Event], ...] = (WorkAvailable,)
    period_ms = PERIOD_MS

    def __init__(self, decider: ApprovalDecider) -> None:
        self._decider = decider
        self._deferred: dict[str, None] = {}
        self._may_list = True

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Handle at most one join request, and run again immediately if there may be more."""
        answer = ctx.ask(wire.LeaseWork(), wire.LeaseWorkReply)
        if answer.lease is None:
            pause_ms = min(max(answer.next_in_ms, PAUSE_MS_MIN), PERIOD_MS)
            return IterationResult(next_in_ms=pause_ms, state=self._describe_pending_approvals(ctx))
        has_more = self._decide_leased_join_request(ctx, answer.lease)
        return IterationResult(
            next_in_ms=0 if has_more else PERIOD_MS, state=self._describe_pending_approvals(ctx)
        )

    def _decide_leased_join_request(self, ctx: WorkerContext, lease: wire.Lease) -> bool:
        """Decide a leased request. Return whether to request the next one immediately."""
        item = lease.item
        if not isinstance(item, wire.RequestApproval):
            failed = wire.WorkFailed(detail="the approval worker handles only approval requests")
            ctx.ask(wire.CompleteWork(lease_id=lease.lease_id, result=failed), Ack)
            return False
        try:
            decision = self._ask_decider_about_join_request(item, LeaseRenewer(ctx, lease))
            if decision is None:
                ctx.ask(
                    wire.ReleaseLease(lease_id=lease.lease_id), Ack, timeout_ms=RELEASE_TIMEOUT_MS
                )
                log(EventName.APPROVAL_RELEASED, host=item.host, reason="stopping")
                return False
            request = wire.CompleteWork(lease_id=lease.lease_id, result=decision)
            ctx.ask(request, Ack, timeout_ms=COMPLETE_TIMEOUT_MS)
        except LeaseLostError as error:
            log(
                EventName.APPROVAL_RELEASED,
                level="warning",
                host=item.host,
                reason=error.detail,
                lease_id=lease.lease_id,
            )
            return True
        return self._record_request_left_pending(item, decision)

    def _ask_decider_about_join_request(
        self, item: wire.RequestApproval, waiter: LeaseRenewer
    ) -> wire.ApprovalResult | None:
        try:
            return self._decider.decide(item, waiter)
        except LeaseLostError:
            raise
        except Exception as error:  # noqa: BLE001 (any decider failure is a denial)
            log_crash(error)
            decision = prompt_rules.make_denial_for_decider_exception(error)
            log(EventName.DECIDER_CRASHED, host=item.host, reason=decision.reason)
            return decision

    def _release_lease(
        self, ctx: WorkerContext, lease: wire.Lease, item: wire.RequestApproval
    ) -> None:
        ctx.ask(wire.ReleaseLease(lease_id=lease.lease_id), Ack, timeout_ms=RELEASE_TIMEOUT_MS)
        log(EventName.APPROVAL_RELEASED, host=item.host, reason="stopping")

    def _record_request_left_pending(
        self, item: wire.RequestApproval, decision: wire.ApprovalResult
    ) -> bool:
        """Remember a join request that the decider left for an operator to decide.

        Return False if it was already left pending before, so that the worker does not lease it in
        a busy loop.
        """
        if decision.approve is not None:
            return True
        already_deferred = item.approval_id in self._deferred
        self._deferred[item.approval_id] = None
        if len(self._deferred) > DEFERRED_MAX:
            del self._deferred[next(iter(self._deferred))]
        return not already_deferred

    def _describe_pending_approvals(self, ctx: WorkerContext) -> str:
        if ctx.stopping() or not self._may_list:
            return ""
        try:
            view = ctx.ask(ListApprovals(state="pending", limit=100), ApprovalListView)
        except ForbiddenError:
            self._may_list = False
            return ""
        except NoMeshError, NotPrimaryError:
            return "idle (only the primary handles approvals)"
        return prompt_rules.describe_pending_count(len(view.approvals))

"""A stub broker with one pending join request, for tests of the approval worker."""

from collections.abc import Callable, Mapping
from typing import Any

from broker.common.runtime.paths import Paths
from broker.common.settings.sections import Settings
from broker.wire.base import Ack, Reply, Request
from broker.wire.hosts.approval import ApprovalListView, ListApprovals
from broker.wire.ids import Service
from broker.wire.processes.work import (
    ApprovalResult,
    CompleteWork,
    ExtendLease,
    Lease,
    LeaseWork,
    LeaseWorkReply,
    ReleaseLease,
    RequestApproval,
    WorkItem,
)
from tests.support.stub_broker import StubBroker
from tests.support.workers.worker_loop_helpers import FakeStopSignal, open_worker_context
from workers.approval.loop import ApprovalLoop
from workers.shared.loop import IterationResult

ITEM = RequestApproval(
    approval_id="0a" * 16,
    host="node-c",
    sans=("node-c.home.internal",),
    source="127.0.0.4",
    method="totp",
    key_fingerprint="cd" * 32,
    words=("acorn", "bishop", "cactus", "dollar"),
)


class ApprovalHarness:
    """Runs the approval worker's loop against a stub broker that hands out one join request."""

    def __init__(self, paths: Paths, settings: Settings, ttl_ms: int = 30_000) -> None:
        self.paths, self.settings, self.ttl_ms = paths, settings, ttl_ms
        self.items: list[WorkItem] = [ITEM]
        self.stop = FakeStopSignal()
        self.extra: dict[type[Request], Callable[[Any], Reply | None]] = {}
        self.broker = StubBroker(paths, self._build_request_handlers())

    def _build_request_handlers(self) -> Mapping[type[Request], Callable[[Any], Reply | None]]:
        return {
            LeaseWork: lambda _: self._handle_work_lease_request(),
            CompleteWork: lambda call: self._get_overridden_or_default_reply(CompleteWork, call),
            ExtendLease: lambda call: self._get_overridden_or_default_reply(ExtendLease, call),
            ReleaseLease: lambda _: Ack(),
            ListApprovals: lambda call: self._get_overridden_or_default_reply(ListApprovals, call),
        }

    def _get_overridden_or_default_reply(self, kind: type[Request], call: Request) -> Reply | None:
        if kind in self.extra:
            return self.extra[kind](call)
        return ApprovalListView(approvals=()) if kind is ListApprovals else Ack()

    def _handle_work_lease_request(self) -> LeaseWorkReply:
        if not self.items:
            return LeaseWorkReply(lease=None, next_in_ms=4000)
        lease = Lease(lease_id=7, ttl_ms=self.ttl_ms, item=self.items.pop(0))
        return LeaseWorkReply(lease=lease, next_in_ms=0)

    def run_iteration(self, loop: ApprovalLoop) -> IterationResult:
        """Run one iteration of the loop in this thread."""
        with (
            self.broker,
            open_worker_context(self.paths, self.settings, Service.APPROVAL, self.stop) as context,
        ):
            return loop.run_iteration(context)

    def get_reported_decision(self) -> ApprovalResult:
        """Return the one approval decision that the worker reported to the broker."""
        (call,) = self.broker.received_requests(CompleteWork)
        assert call.lease_id == 7
        assert isinstance(call.result, ApprovalResult)
        return call.result

"""Notification loop. Targets are independent, and each has at most one send in progress.

The broker leases one notification per target, so a target that hangs does not delay the others.
Each send runs in a thread and is aborted at its deadline. Meanwhile the process keeps sending
worker heartbeats and responds to stop signals.
"""

from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from broker.common.clock import boottime_ms
from broker.common.errors import MeshError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.settings import loading, shared
from broker.common.settings.notify_targets import NotifyTarget
from broker.common.settings.sections import NotifySettings, OutboundSettings, Settings
from broker.wire.base import Ack, Event
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.monitoring.reporters import LENT_PREFIX, LentTargets
from broker.wire.monitoring.sharing import GetSharedFiles, SharedFiles
from broker.wire.processes import work as wire
from workers.notify.message_formats import IDLE, SEND_INTERVAL_MS, NotificationSendError
from workers.shared.loop import IterationResult, WorkerContext

if TYPE_CHECKING:
    from workers.notify.targets import Sender
    from workers.shared.peers.threaded_calls import ThreadedCalls

PERIOD_MS = 60_000
RELEASE_TIMEOUT_MS = 300
DETAIL_LENGTH_MAX = 300
UNREPORTED_MAX = 2_048
"""Enough for a full outbox (256 notifications) for every kind of target."""


class SendAttempt(msgspec.Struct):
    """A notification that is being sent to one target, or is waiting for the target's pause."""

    lease: wire.Lease
    item: wire.SendNotification
    target: str
    settings: NotifyTarget
    sender: "Sender"
    timeout_ms: int
    started: bool = False


class NotifyLoop:
    """The notify worker's loop."""

    service = Service.NOTIFY
    wake_events: tuple[type[Event], ...] = (WorkAvailable,)
    period_ms = PERIOD_MS

    def __init__(self, settings: Settings, paths: Paths) -> None:
        self._notify = settings.notify
        self._outbound = settings.outbound
        self._paths = paths
        self._uses_shared_files = any(
            name.startswith(shared.FILE_PREFIX)
            for target in settings.notify.targets.values()
            for name in (target.secret_file, target.ca_file)
        )
        self._targets = settings.notify.targets
        self._senders: dict[str, Sender] = {}
        self._next_send_ms: dict[str, int] = {}
        self._failing: dict[str, str] = {}
        self._unreported: dict[tuple[str, str], wire.NotificationResult] = {}

    def run_iteration(self, ctx: WorkerContext) -> IterationResult:
        """Send notifications until none is due."""
        if not self._notify.configured_target_names:
            self._fetch_lent_targets(ctx)
        if not self._targets:
            return IterationResult(state=IDLE)
        from workers.shared.peers.threaded_calls import ThreadedCalls  # noqa: PLC0415 (not needed without targets)

        # Closing aborts all remaining sends at once, because shutdown must finish within a second.
        with closing(ThreadedCalls[int, str]()) as calls:
            next_ms = self._send_due_notifications(ctx, calls)
        # A reporter sends too rarely for a later success to clear an old failure.
        failing = sorted(one for one in self._failing.items() if not one[0].startswith(LENT_PREFIX))
        errors = "; ".join(f"{name}: {reason}" for name, reason in failing)
        return IterationResult(next_in_ms=min(next_ms, PERIOD_MS), error=errors)

    def _send_due_notifications(self, ctx: WorkerContext, calls: ThreadedCalls[int, str]) -> int:
        """Keep one send in progress per target. Return the delay until the next iteration."""
        attempts: dict[int, SendAttempt] = {}
        while True:
            next_ms = self._lease_due_notifications(ctx, attempts)
            if ctx.stopping():
                for lease_id in attempts:
                    ctx.ask(wire.ReleaseLease(lease_id), Ack, timeout_ms=RELEASE_TIMEOUT_MS)
                return next_ms
            if not attempts:
                return next_ms
            for attempt in attempts.values():
                self._start_unless_paused(calls, attempt)
            wake_times_ms = [
                calls.get_earliest_deadline_ms(),
                *(self._next_send_ms[a.target] for a in attempts.values() if not a.started),
            ]
            wake_ms = min(time_ms for time_ms in wake_times_ms if time_ms is not None)
            ctx.wait(max(0, wake_ms - boottime_ms()), calls.wakeup.fileno())
            for lease_id, answer in calls.collect_finished().items():
                attempt = attempts.pop(lease_id)
                target = attempt.settings
                interval_ms = SEND_INTERVAL_MS.get(target.kind, 0)
                self._next_send_ms[attempt.target] = boottime_ms() + interval_ms
                sent = _to_notification_result(attempt.target, answer)
                if not sent.taken and target.likely_mistake:
                    sent = replace(sent, detail=f"{target.likely_mistake} ({sent.detail})")
                self._log_and_report_send_result(ctx, attempt, sent)

    def _lease_due_notifications(self, ctx: WorkerContext, attempts: dict[int, SendAttempt]) -> int:
        """Lease all due notifications. Return the delay until the broker has more."""
        while len(attempts) < len(self._targets) and not ctx.stopping():
            answer = ctx.ask(wire.LeaseWork(), wire.LeaseWorkReply)
            if answer.lease is None:
                return answer.next_in_ms
            attempt = self._prepare_attempt(ctx, answer.lease)
            if attempt is not None:
                attempts[answer.lease.lease_id] = attempt
        return 0

    def _prepare_attempt(self, ctx: WorkerContext, lease: wire.Lease) -> SendAttempt | None:
        item = lease.item
        # Build the targets on first use, so that an idle process does not import HTTP and TLS.
        if self._uses_shared_files:  # they can change without a restart
            files = ctx.ask(GetSharedFiles(), SharedFiles).files
            self._senders = _load_senders(self._notify, self._paths, files, self._outbound)
        self._senders = self._senders or _load_senders(
            self._notify, self._paths, {}, self._outbound
        )
        waiting = item.waiting if isinstance(item, wire.SendNotification) else ()
        senders = self._senders
        timeout_ms = self._notify.timeout.ms
        if waiting and waiting[0].startswith(LENT_PREFIX):
            lent, files = self._fetch_lent_targets(ctx)
            by_kind = _load_senders(lent, self._paths, files, self._outbound)
            senders = {LENT_PREFIX + kind: sender for kind, sender in by_kind.items()}
            timeout_ms = lent.timeout.ms
        configured = [name for name in waiting if name in senders]
        if not isinstance(item, wire.SendNotification) or not configured:
            failure = wire.WorkFailed(
                "the target is not configured in this process; the settings have changed"
            )
            ctx.ask(wire.CompleteWork(lease.lease_id, failure), Ack)
            return None
        unreported = self._unreported.get((item.notice.notice_id, configured[0]))
        if unreported is not None:
            self._report_send_result_to_broker(ctx, lease, item, configured[0], unreported)
            return None
        name = configured[0]
        return SendAttempt(lease, item, name, self._targets[name], senders[name], timeout_ms)

    def _fetch_lent_targets(self, ctx: WorkerContext) -> tuple[NotifySettings, dict[str, bytes]]:
        """Return a reporter's targets and their files, which change without a restart."""
        lent = ctx.ask(GetSharedFiles(), SharedFiles).lent or LentTargets()
        notify = loading.parse_lent_targets(lent.values)
        named = {LENT_PREFIX + kind: target for kind, target in notify.targets.items()}
        self._targets = self._notify.targets | named
        return notify, lent.files

    def _start_unless_paused(self, calls: ThreadedCalls[int, str], attempt: SendAttempt) -> None:
        from workers.shared.peers.abortable_sockets import OpenSockets  # noqa: PLC0415 (HTTP and TLS cost 12 MB)

        if attempt.started or boottime_ms() < self._next_send_ms.get(attempt.target, 0):
            return
        sockets = OpenSockets()
        attempt.started = True
        deliver = partial(attempt.sender.deliver, attempt.item.notice, sockets)
        calls.start(attempt.lease.lease_id, sockets, deliver, attempt.timeout_ms)

    def _log_and_report_send_result(
        self, ctx: WorkerContext, attempt: SendAttempt, sent: wire.NotificationResult
    ) -> None:
        fields = {
            "target": attempt.target,
            "kind": attempt.item.notice.event,
            "subject": attempt.item.notice.subject,
            "notice_id": attempt.item.notice.notice_id,
        }
        if sent.taken:
            self._failing.pop(attempt.target, None)
            log(EventName.NOTICE_SENT, **fields)
        if sent.detail:
            log(EventName.NOTICE_FAILED, detail=sent.detail, **fields)
        if not sent.taken:
            self._failing[attempt.target] = sent.detail
        error = self._report_send_result_to_broker(
            ctx, attempt.lease, attempt.item, attempt.target, sent
        )
        if error is not None:
            log(EventName.NOTICE_FAILED, level="info", detail=error.detail, **fields)

    def _report_send_result_to_broker(
        self,
        ctx: WorkerContext,
        lease: wire.Lease,
        item: wire.SendNotification,
        target: str,
        sent: wire.NotificationResult,
    ) -> MeshError | None:
        """Report the result of a send to the broker. Return the error if that fails.

        A successful send that could not be reported (lost lease, full disk, restarted broker) is
        remembered. When the notification is leased again, this process reports it instead of
        sending it twice.
        """
        key = (item.notice.notice_id, target)
        try:
            ctx.ask(wire.CompleteWork(lease.lease_id, sent), Ack)
        except MeshError as error:
            if sent.taken:
                self._unreported[key] = sent
            while len(self._unreported) > UNREPORTED_MAX:
                del self._unreported[next(iter(self._unreported))]
            return error
        self._unreported.pop(key, None)
        return None


def _to_notification_result(target: str, answer: str | Exception) -> wire.NotificationResult:
    """Convert the return value or exception of a send to a `NotificationResult`."""
    if isinstance(answer, NotificationSendError):
        return wire.NotificationResult((), answer.detail[:DETAIL_LENGTH_MAX], answer.retry_after_ms)
    if isinstance(answer, MeshError):
        hint = f" ({answer.hint})" if answer.hint else ""
        return wire.NotificationResult((), f"{answer.detail}{hint}"[:DETAIL_LENGTH_MAX])
    if isinstance(answer, Exception):  # an unexpected error affects only this target
        return wire.NotificationResult((), f"request failed ({type(answer).__name__})")
    return wire.NotificationResult((target,), answer[:DETAIL_LENGTH_MAX])


def _load_senders(
    notify: NotifySettings, paths: Paths, shared_files: dict[str, bytes], outbound: OutboundSettings
) -> dict[str, Sender]:
    from workers.notify.targets import build_senders  # noqa: PLC0415 (costs 12 MB, so loaded on first use)

    return build_senders(notify, paths, shared_files, outbound)

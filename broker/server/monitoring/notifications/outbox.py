"""The notification outbox: entries are committed before sending and kept until delivered.

Each `[notify]` target is a separate queue. Its notifications are leased to the notify worker one at
a time, oldest first. A failed notification backs off (30 s, doubling up to an hour) while later
ones go ahead, and the failing target is paused briefly. After a day of failures the notification is
dropped and logged. No refusal counts as final, because a proxy answers 404 for a receiver that is
only restarting.

Delivery is at least once, even after a crash: an entry is marked as sent in the same commit that
ends its lease.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from broker.common.errors import NotFoundError, StorageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.processes.leases import make_wrong_result_type_error
from broker.server.engine.processes.logic.lease import WorkLease
from broker.server.engine.processes.state import Candidate, LeasableWorkCallbacks
from broker.server.ledger.local.notifications import OutboxRow
from broker.server.monitoring.health.finding import parse_service_subject
from broker.server.monitoring.health.services import find_siblings
from broker.server.monitoring.notifications.logic import delivery
from broker.server.monitoring.notifications.logic.alerts import (
    DETAIL_LENGTH_MAX,
    ONE_SHOT_EVENTS,
    Alert,
    sanitize_line,
)
from broker.server.monitoring.notifications.state import NotificationState
from broker.server.monitoring.shared_settings import lent_targets
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.monitoring.notifications import (
    ListNotifications,
    NoticeEvent,
    Notification,
    NotificationsView,
    SendTestNotification,
)
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.processes.work import NotificationResult, SendNotification, WorkFailed, WorkResult

WEBHOOK = "webhook"
NOTIFICATION_ID_BYTES = 16
SUMMARY_ROWS_MAX = 64
PRUNE_INTERVAL_MS = 10_000
POLL_DELAY_MS_MAX = 60_000


def is_event_enabled(notifications: NotificationState, event: NoticeEvent) -> bool:
    """Return whether a target is configured and notifications for this event are enabled."""
    notify = notifications.settings.notify
    return bool(notify.configured_target_names) and (event == "notify.test" or event in notify.on)


def _list_all_targets(notifications: NotificationState) -> tuple[str, ...]:
    """Return this node's own targets, and those that it only tells of the CA's failure."""
    lent = lent_targets.list_names(notifications.health.sharing)
    return (*notifications.settings.notify.configured_target_names, *lent)


def queue_new_alerts(
    notifications: NotificationState, batch: Batch, now_ms: Millis, now: UnixSeconds
) -> None:
    """Queue notifications for new alerts, and prune the outbox periodically."""
    builder = make_notification_builder(notifications, now)
    if notifications.settings.notify.configured_target_names:
        for event in notifications.settings.notify.on:
            _queue_alerts_of_event_type(notifications, batch, event, builder, now_ms)
    if now_ms >= notifications.cursor.next_prune_ms:
        notifications.cursor.next_prune_ms = now_ms + PRUNE_INTERVAL_MS
        _prune_outbox(notifications, batch, now)


def make_notification_builder(
    notifications: NotificationState, now: UnixSeconds
) -> delivery.NotificationBuilder:
    mesh = notifications.node.membership.mesh_name if notifications.node.membership else ""
    expired = (p for p in notifications.health.found if p.code == ProblemCode.MEMBER_EXPIRED)
    remedies = {problem.subject: problem.remedy for problem in expired}
    return delivery.NotificationBuilder(
        mesh, notifications.node.host, now, remedies, notifications.cursor.problems
    )


def queue_notification(
    notifications: NotificationState, batch: Batch, notice: Notification, *only: str
) -> None:
    """Queue a notification for every configured target, or `only` for some."""
    targets = only or notifications.settings.notify.configured_target_names
    batch.run_unreplicated_ledger_write(lambda ledger: ledger.enqueue_notification(notice, targets))
    dropped: list[OutboxRow] = []
    batch.run_unreplicated_ledger_write(
        lambda ledger: dropped.extend(ledger.trim_outbox(delivery.OUTBOX_ENTRIES_MAX))
    )
    for row in dropped:
        _log_dropped_notification(batch, delivery.OutboxEntry(*row), "the outbox is full")
    batch.publish(WorkAvailable(Service.NOTIFY))


def generate_notification_id(notifications: NotificationState) -> str:
    """Generate a random notification ID, which lets recipients detect duplicates."""
    return notifications.core.random_bytes(NOTIFICATION_ID_BYTES).hex()


def _queue_alerts_of_event_type(
    notifications: NotificationState,
    batch: Batch,
    event: NoticeEvent,
    builder: delivery.NotificationBuilder,
    now_ms: Millis,
) -> None:
    cursor = notifications.cursor
    ledger = notifications.ledger
    waiting = ledger.count_unsent_alerts(event)
    if not waiting:
        return
    rows = [Alert(*row) for row in ledger.list_unsent_alerts(event, SUMMARY_ROWS_MAX)]
    groups: dict[tuple[frozenset[str], int], list[Alert]] = {}
    for alert in rows:
        siblings = find_siblings(notifications.node, alert.about)
        groups.setdefault((siblings, alert.step), []).append(alert)  # the step chooses the text
    causes = len(groups) if waiting <= SUMMARY_ROWS_MAX else waiting
    previous = cursor.windows.get(event, delivery.NotificationRateLimitWindow())
    window, singles, send_summary = previous.apply_rate_limit(causes, now_ms)
    if not singles and not send_summary:
        return
    cursor.windows[event] = window
    batch.on_rollback.append(lambda: cursor.windows.update({event: previous}))
    if send_summary and causes > 1:
        queue_notification(
            notifications,
            batch,
            builder.build_summary_notification(
                generate_notification_id(notifications), event, waiting, rows
            ),
        )
    else:
        for group in groups.values():
            _queue_siblings(notifications, batch, builder, group)
    batch.run_unreplicated_ledger_write(
        lambda db: (
            db.delete_alerts(event) if event in ONE_SHOT_EVENTS else db.mark_alerts_sent(event)
        )
    )


def list_human_targets(notifications: NotificationState) -> tuple[str, ...]:
    """Return the targets that people read. A program relies on one key for each service."""
    return tuple(n for n in notifications.settings.notify.configured_target_names if n != WEBHOOK)


def _queue_siblings(
    notifications: NotificationState,
    batch: Batch,
    builder: delivery.NotificationBuilder,
    alerts: list[Alert],
) -> None:
    """Queue the alerts about the sites of one server, which people get as one notification."""

    def queue(alert: Alert, *targets: str) -> None:
        notice = builder.build_alert_notification(generate_notification_id(notifications), alert)
        queue_notification(notifications, batch, notice, *targets)

    first, *others = sorted(alerts, key=lambda alert: alert.about)
    if not others:
        queue(first)
        return
    if targets := list_human_targets(notifications):
        about = ",".join((first.about, *(parse_service_subject(a.about)[1] for a in others)))
        details = "; ".join(dict.fromkeys(alert.detail for alert in alerts))
        detail = sanitize_line(details, DETAIL_LENGTH_MAX)
        queue(replace(first, about=about[:DETAIL_LENGTH_MAX], detail=detail), *targets)
    if WEBHOOK in notifications.settings.notify.configured_target_names:
        for alert in alerts:
            queue(alert, WEBHOOK)


def iter_due_notifications(notifications: NotificationState, caller: Caller) -> Iterator[Candidate]:
    """Yield, for each target that is not paused, the oldest notification that is due."""
    cursor = notifications.cursor
    entries = _list_pending_outbox_entries(notifications)
    for target in _list_all_targets(notifications):
        if cursor.paused_until_ms.get(target, 0) > caller.now_ms:
            continue
        for entry in entries:
            notice = entry.notice
            retry_at_ms = cursor.retry_at_ms.get((notice.notice_id, target), 0)
            if target in entry.tries and retry_at_ms <= caller.now_ms:
                yield (
                    ("notify", target),
                    SendNotification(notifications.node.host, notice, (target,)),
                )
                break


def compute_next_poll_delay_ms(notifications: NotificationState, caller: Caller) -> int:
    """Return how long the notify worker should wait before it polls again."""
    cursor = notifications.cursor
    due_times_ms = [
        max(
            cursor.paused_until_ms.get(target, 0),
            cursor.retry_at_ms.get((entry.notice.notice_id, target), 0),
        )
        for entry in _list_pending_outbox_entries(notifications)
        for target in entry.tries
        if not notifications.processes.leases.is_item_leased(("notify", target))
    ]
    soonest = min(due_times_ms, default=caller.now_ms + POLL_DELAY_MS_MAX) - caller.now_ms
    return max(250, min(soonest, POLL_DELAY_MS_MAX))


def record_delivery_result(
    notifications: NotificationState,
    batch: Batch,
    caller: Caller,
    grant: WorkLease,
    result: WorkResult,
) -> None:
    """Record which targets accepted the notification, and schedule retries for the others."""
    item = grant.item
    if not isinstance(item, SendNotification) or not isinstance(
        result, NotificationResult | WorkFailed
    ):
        raise make_wrong_result_type_error(result)
    previous = _find_outbox_entry(notifications, item.notice.notice_id)
    if previous is None or previous.state != "waiting":
        return
    sent = (
        result if isinstance(result, NotificationResult) else NotificationResult((), result.detail)
    )
    delivered = frozenset(sent.taken) & frozenset(item.waiting)
    entry = previous.copy_with_delivery_attempt_result(
        delivered,
        item.waiting,
        sanitize_line(sent.detail, delivery.ERROR_LENGTH_MAX),
    )
    if previous in notifications.cursor.unwritten:
        batch.after_commit.append(lambda: setattr(notifications.cursor, "unwritten", (entry,)))
    else:
        _save_outbox_entry(batch, entry)
    retry_after_ms = min(sent.retry_after_ms, delivery.RETRY_MS_MAX)
    batch.after_commit.append(
        lambda: _back_off_failed_targets(notifications, entry, item, caller.now_ms + retry_after_ms)
    )


def _back_off_failed_targets(
    notifications: NotificationState,
    entry: delivery.OutboxEntry,
    item: SendNotification,
    from_ms: int,
) -> None:
    """Delay this notification's retry for each target that failed, and pause that target."""
    cursor = notifications.cursor
    for target in item.waiting:
        failures, _ = entry.tries.get(target, (0, ""))
        if target in entry.tries:
            cursor.retry_at_ms[(entry.notice.notice_id, target)] = (
                from_ms + delivery.compute_retry_delay_ms(failures)
            )
            cursor.paused_until_ms[target] = from_ms + delivery.TARGET_PAUSE_MS
        else:
            cursor.retry_at_ms.pop((entry.notice.notice_id, target), None)
            cursor.paused_until_ms.pop(target, None)


def _prune_outbox(notifications: NotificationState, batch: Batch, now: UnixSeconds) -> None:
    """Drop entries that have failed for a day, and targets that are no longer configured."""
    targets = frozenset(_list_all_targets(notifications))
    waiting = _read_pending_entries_from_ledger(notifications)
    for entry in waiting:
        removed = frozenset(entry.tries) - targets
        if removed:
            updated = entry.copy_without_targets(removed)
            _save_outbox_entry(batch, updated)
            if updated.state == "dropped":
                _log_dropped_notification(batch, entry, "its targets are no longer configured")
        elif entry.is_expired(now):
            _save_outbox_entry(batch, replace(entry, state="dropped"))
            _log_dropped_notification(batch, entry, "delivery failed for a day")
    pending_ids = {entry.notice.notice_id for entry in waiting}
    for key in [key for key in notifications.cursor.retry_at_ms if key[0] not in pending_ids]:
        del notifications.cursor.retry_at_ms[key]


def _log_dropped_notification(batch: Batch, entry: delivery.OutboxEntry, reason: str) -> None:
    batch.after_commit.append(
        lambda: log(
            EventName.NOTICE_DROPPED,
            kind=entry.notice.event,
            subject=entry.notice.subject,
            summary=entry.notice.summary,
            reason=reason,
            last_error=entry.line.last_error,
        )
    )


def _save_outbox_entry(batch: Batch, entry: delivery.OutboxEntry) -> None:
    row = OutboxRow(entry.number, entry.notice, entry.state, entry.attempts, dict(entry.tries))
    batch.run_unreplicated_ledger_write(lambda ledger: ledger.update_outbox_entry(row))


def _read_pending_entries_from_ledger(
    notifications: NotificationState,
) -> list[delivery.OutboxEntry]:
    return [
        delivery.OutboxEntry(*row) for row in notifications.ledger.list_pending_outbox_entries()
    ]


def _list_pending_outbox_entries(notifications: NotificationState) -> list[delivery.OutboxEntry]:
    """Return pending in-memory entries, plus the stored ones if the ledger is readable."""
    in_memory = [entry for entry in notifications.cursor.unwritten if entry.state == "waiting"]
    try:
        return in_memory + _read_pending_entries_from_ledger(notifications)
    except StorageError:
        return in_memory


def _find_outbox_entry(
    notifications: NotificationState, notice_id: str
) -> delivery.OutboxEntry | None:
    for entry in notifications.cursor.unwritten:
        if entry.notice.notice_id == notice_id:
            return entry
    row = notifications.ledger.get_outbox_entry(notice_id)
    return None if row is None else delivery.OutboxEntry(*row)


LISTED_MAX = 100
"""This many notifications of the maximum size still fit in one reply."""


LISTED_WITH_TEST = 9
"""Earlier notifications listed in the reply to a test."""


@handler(by=Service.CONSOLE)
def list_notifications(
    notifications: NotificationState, _batch: Batch, _caller: Caller, request: ListNotifications
) -> NotificationsView:
    """Return this node's most recent notifications."""
    return _build_notification_list_view(
        notifications, min(request.limit, LISTED_MAX, delivery.OUTBOX_ENTRIES_MAX)
    )


@handler(by=Service.CONSOLE, remembered=True)
def send_test_notification(
    notifications: NotificationState, batch: Batch, caller: Caller, request: SendTestNotification
) -> NotificationsView:
    """Queue a test notification.

    Raises:
        NotFoundError: No notification target is configured, or not the requested one.
    """
    names = _list_all_targets(notifications)
    if not names or request.target not in {"", *names}:
        raise NotFoundError(
            f"no {request.target[:64] or 'notification'} target is configured",
            hint=t"add one with {Command('certmesh notify add')}",
        )
    notice = make_notification_builder(notifications, caller.now).build_test_notification(
        generate_notification_id(notifications), request.operator
    )
    queue_notification(
        notifications, batch, notice, *([request.target] if request.target else names)
    )
    # Unpause the targets, so that an operator who just fixed one gets an immediate result.
    batch.after_commit.append(notifications.cursor.paused_until_ms.clear)
    return _build_notification_list_view(notifications, 1 + LISTED_WITH_TEST)


def _build_notification_list_view(
    notifications: NotificationState, limit: int
) -> NotificationsView:
    entries = [
        *notifications.cursor.unwritten,
        *(delivery.OutboxEntry(*row) for row in notifications.ledger.list_outbox_entries(limit)),
    ]
    return NotificationsView(
        notices=tuple(entry.line for entry in entries),
        targets=_list_all_targets(notifications),
    )


WORK = LeasableWorkCallbacks(
    service=Service.NOTIFY,
    kinds=(SendNotification,),
    offers=iter_due_notifications,
    on_result=record_delivery_result,
    next_poll_ms=compute_next_poll_delay_ms,
)

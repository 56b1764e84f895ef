"""Notify about storage failures, when the outbox itself cannot be written.

The notification is kept in memory and leased from there. Once the ledger is writable again, it
moves to the outbox with its remaining targets. If the broker restarts in between, it is sent again.
"""

from functools import partial

from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.state import StorageFailure
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.local.notifications import OutboxRow
from broker.server.monitoring.health import roles
from broker.server.monitoring.notifications import outbox
from broker.server.monitoring.notifications.logic.alerts import (
    DETAIL_LENGTH_MAX,
    Alert,
    sanitize_line,
)
from broker.server.monitoring.notifications.logic.delivery import OutboxEntry
from broker.server.monitoring.notifications.state import NotificationState
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.monitoring.notifications import Notification


def update_storage_alert(notifications: NotificationState, batch: Batch, now_ms: Millis) -> None:
    """Notify once when the ledger becomes unwritable, and again when it recovers."""
    failure = notifications.core.storage
    cursor = notifications.cursor
    if failure is None:
        if cursor.unwritten:
            _flush_after_recovery(notifications, batch)
        return
    finding = roles.describe_storage_failure(notifications.health, failure)
    is_due = any(now_ms - failure.since_ms >= notice.delay_ms for notice in finding.notices)
    if (
        not is_due
        or cursor.unwritten
        or not outbox.is_event_enabled(notifications, "storage.failed")
    ):
        return
    notice = _build_storage_failure_notice(notifications, failure)
    tries = dict.fromkeys(notifications.settings.notify.configured_target_names, (0, ""))
    cursor.unwritten = (OutboxEntry(0, notice, "waiting", 0, tries),)
    batch.publish(WorkAvailable(Service.NOTIFY), even_on_rollback=True)


def _build_storage_failure_notice(
    notifications: NotificationState, failure: StorageFailure
) -> Notification:
    host = notifications.node.host
    detail = sanitize_line(failure.detail, DETAIL_LENGTH_MAX)
    alert = Alert("storage.failed", host, host, failure.at, detail=detail)
    notice = outbox.make_notification_builder(notifications, failure.at).build_alert_notification(
        outbox.generate_notification_id(notifications), alert
    )
    return replace(notice, hint=failure.marked_hint.text)


def _flush_after_recovery(notifications: NotificationState, batch: Batch) -> None:
    """Move in-memory notifications to the outbox, and report that storage works again."""
    cursor = notifications.cursor
    host = notifications.node.host
    entries = cursor.unwritten
    cursor.unwritten = ()
    # A delivery result later in this batch will find the entries in the outbox.
    batch.on_rollback.append(lambda: setattr(cursor, "unwritten", entries))
    for entry in entries:
        row = OutboxRow(0, entry.notice, entry.state, entry.attempts, dict(entry.tries))
        batch.run_unreplicated_ledger_write(partial(Ledger.insert_outbox_entry, entry=row))
    if outbox.is_event_enabled(notifications, "storage.recovered"):
        now = wall_clock_s()
        recovery = Alert("storage.recovered", host, host, now)
        outbox.queue_notification(
            notifications,
            batch,
            outbox.make_notification_builder(notifications, now).build_alert_notification(
                outbox.generate_notification_id(notifications), recovery
            ),
        )

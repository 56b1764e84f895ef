"""Sample replies of the notification routes."""

from broker.wire.monitoring.notifications import (
    Notification,
    NotificationOutboxEntry,
    NotificationsView,
)
from tests.support.cli.sample_views import NOW

TARGETS = ("webhook", "ntfy")
LIST = "/v1/notices?limit=100"


def make_notification_entry(number: int, state: str, **waiting: str) -> NotificationOutboxEntry:
    """Return a notification entry. `waiting` maps each pending target to its last error."""
    notice = Notification(
        f"{number:032x}", "hook.failed", "warning", NOW, "home", "atlas", "nas", "nas \x1b[2J"
    )
    detail = "; ".join(f"{name}: {why}" for name, why in waiting.items() if why)
    return NotificationOutboxEntry(
        notice, state, 1, tuple(waiting), detail, tuple(waiting.values())
    )


def make_notification_listing(*lines: NotificationOutboxEntry) -> NotificationsView:
    """Return a notification listing."""
    return NotificationsView(lines, TARGETS)

"""Send a test notification through the running node, and wait for the outcome."""

import msgspec

from broker.cli.context import CLIContext
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.wire.monitoring.notifications import (
    NotificationOutboxEntry,
    NotificationsView,
    SendTestNotification,
)

TIMEOUT_MARGIN_MS = 5_000
"""Added to the delivery timeout to allow for the broker and the notify worker."""
NOT_ATTEMPTED_MESSAGE = "no delivery attempt yet; is the notify process running?"


class DeliveryResult(msgspec.Struct, frozen=True):
    """Whether a target accepted the test notification, and if not, why."""

    target: str
    taken: bool
    detail: str

    def describe(self) -> str:
        if not self.taken:
            return f"fail: {self.detail}"
        if self.target == "teams":  # a workflow answers before it runs
            return "accepted; check that the workflow posted it"
        return "delivered"


def send_test_notification(ctx: CLIContext, target: str = "") -> tuple[str, list[DeliveryResult]]:
    """Send a test to one target or to all. Return the notification's ID and the results."""
    timeout_ms = ctx.get_timeout_ms_or_default(ctx.settings.notify.timeout.ms + TIMEOUT_MARGIN_MS)
    posted = ctx.create_api_client().call(SendTestNotification(target=target))
    latest = posted.notices[0]
    notice_id = latest.notice.notice_id

    def poll_delivery() -> NotificationOutboxEntry | None:
        nonlocal latest
        view = ctx.create_api_client().get("/v1/notices?limit=100", NotificationsView)
        latest = next((n for n in view.notices if n.notice.notice_id == notice_id), latest)
        return latest if latest.state != "waiting" or all(latest.errors) else None

    poll_until_result_or_timeout(poll_delivery, timeout_ms)
    failures = {
        name: reason or NOT_ATTEMPTED_MESSAGE
        for name, reason in zip(latest.waiting, latest.errors, strict=True)
    }
    return notice_id, [
        DeliveryResult(name, name not in failures, failures.get(name, ""))
        for name in ((target,) if target else posted.targets)
    ]

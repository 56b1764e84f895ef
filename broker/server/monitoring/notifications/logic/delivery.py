"""Sans-IO notification delivery: building messages, rate limiting, retries and expiry.

For each event type, at most `INDIVIDUAL_MAX` individual notifications and one summary are sent per
window, so that a network or CA outage does not produce a thousand messages.
"""

from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType

import msgspec
from msgspec.structs import replace

from broker.common.display import health
from broker.common.units import DAY_S, Millis, UnixSeconds, compute_backoff_ms
from broker.server.monitoring.health.finding import SERVICE_PREFIX, parse_service_subject
from broker.server.monitoring.notifications.logic.alerts import (
    DETAIL_LENGTH_MAX,
    Alert,
    parse_problem_subject,
    sanitize_line,
)
from broker.server.monitoring.notifications.logic.messages import TEXTS, get_alert_text
from broker.wire.monitoring.notifications import NoticeEvent, Notification, NotificationOutboxEntry
from broker.wire.monitoring.problems import HealthProblem

OUTBOX_ENTRIES_MAX = 256
"""Limit on outbox entries. Pending entries take priority over sent and dropped ones."""
RETRY_MS_MIN = 30_000
RETRY_MS_MAX = 3_600_000
TARGET_PAUSE_MS = 30_000
"""How long all deliveries to a target are paused after one fails."""
GIVE_UP_S = 86_400
ERROR_LENGTH_MAX = 300


TargetAttempts = tuple[int, str]
"""The number of failed attempts at a target, and the last error."""


class OutboxEntry(msgspec.Struct, frozen=True):
    """A notification in the outbox. `tries` has the targets that have not accepted it yet."""

    number: int
    notice: Notification
    state: str
    attempts: int
    tries: Mapping[str, TargetAttempts]

    @property
    def line(self) -> NotificationOutboxEntry:
        """The entry as shown in the notification list."""
        waiting = tuple(self.tries)
        errors = tuple(self.tries[name][1] for name in waiting)
        last_error = "; ".join(f"{n}: {e}" for n, e in zip(waiting, errors, strict=True) if e)
        return NotificationOutboxEntry(
            notice=self.notice,
            state=self.state,
            attempts=self.attempts,
            waiting=waiting,
            last_error=last_error[:1024],
            errors=errors,
        )

    def copy_with_delivery_attempt_result(
        self, delivered: Collection[str], tried: Collection[str], error: str
    ) -> OutboxEntry:
        """Return the entry updated with the result of an attempt at the targets in `tried`."""
        pending = {
            name: (attempt[0] + 1, error[:ERROR_LENGTH_MAX] or "not delivered")
            if name in tried
            else attempt
            for name, attempt in self.tries.items()
            if name not in delivered
        }
        state = "waiting" if pending else "sent"
        return replace(self, attempts=self.attempts + 1, tries=pending, state=state)

    def copy_without_targets(self, removed: Collection[str]) -> OutboxEntry:
        """Return the entry without the given targets, which are no longer configured."""
        pending = {name: attempt for name, attempt in self.tries.items() if name not in removed}
        return replace(self, tries=pending, state="waiting" if pending else "dropped")

    def is_expired(self, now: UnixSeconds) -> bool:
        """Return whether to stop retrying this notification because it is too old.

        An entry that was never attempted is kept, since the machine may have been suspended.
        """
        return self.attempts > 0 and now - self.notice.at >= GIVE_UP_S


def compute_retry_delay_ms(failures: int) -> int:
    """Return the retry delay after consecutive failures: 30 s, doubling up to an hour."""
    # Release 0.5.0 stored -1 failures for a target that had refused.
    return compute_backoff_ms(max(0, failures - 1), RETRY_MS_MIN, RETRY_MS_MAX)


WINDOW_MS = 600_000


INDIVIDUAL_MAX = 5


LISTED_HOSTS_MAX = 20
"""Limit on the hosts listed in a summary notification."""


SUMMARY_LENGTH_MAX = 200


_URGENT_S: Mapping[NoticeEvent, int] = MappingProxyType(
    {
        "member.expiring": DAY_S,
        "ca.expiring": 7 * DAY_S,
        "root.expiring": 7 * DAY_S,
        "guest.expiring": DAY_S,
    }
)
"""Remaining validity at which an expiry warning becomes an error."""


class NotificationRateLimitWindow(msgspec.Struct, frozen=True):
    """Rate limit state for one event type. `since_ms` is on the boot clock."""

    since_ms: int = 0
    singles: int = 0
    summary_sent: bool = False
    started: bool = False

    def apply_rate_limit(
        self, waiting: int, now_ms: Millis
    ) -> tuple[NotificationRateLimitWindow, int, bool]:
        """Apply the rate limit to `waiting` alerts that have not been notified yet.

        Returns:
            The updated window, how many individual notifications to send, and whether to send a
            summary.
        """
        window = self
        if not self.started or now_ms - self.since_ms >= WINDOW_MS:
            window = NotificationRateLimitWindow(now_ms, started=True)
        if not waiting:
            return self, 0, False
        if waiting <= INDIVIDUAL_MAX - window.singles:
            updated = NotificationRateLimitWindow(
                window.since_ms, window.singles + waiting, window.summary_sent, started=True
            )
            return updated, waiting, False
        if not window.summary_sent:
            return (
                NotificationRateLimitWindow(
                    window.since_ms, window.singles, summary_sent=True, started=True
                ),
                0,
                True,
            )
        return window, 0, False


class NotificationBuilder(msgspec.Struct, frozen=True):
    """Builds notifications with this node as the sender.

    `remedies` has the remedy of each expired host, which depends on the policy. `problems` has the
    listed problems by the subject of their alerts.
    """

    mesh: str
    node: str
    now: UnixSeconds
    remedies: Mapping[str, str] = msgspec.field(default_factory=dict)
    problems: Mapping[str, HealthProblem] = msgspec.field(default_factory=dict)

    def build_alert_notification(self, notice_id: str, alert: Alert) -> Notification:
        left_s = int(alert.mark) - self.now if alert.mark else None
        text = get_alert_text(alert)
        is_expired = left_s is not None and left_s <= 0
        left = format_time_remaining(left_s or 0)
        _, service = parse_service_subject(alert.about)
        values = {
            "host": alert.host,
            "detail": alert.detail,
            "left": left,
            "expires": "has expired" if is_expired else f"expires in {left}",
            "service": service.replace(",", ", "),
        }
        values["problem"] = parse_problem_subject(alert.about)[1]
        hint = text.hint.format(**values)
        if alert.event == "member.expired" and not service:
            hint = self.remedies.get(alert.host, hint)
        elif alert.event == "problem.raised" and (problem := self.problems.get(alert.about)):
            values["detail"] = str(health.summarize(problem))
            hint = _format_remedy(problem) or hint
        summary = sanitize_line(text.summary.format(**values), SUMMARY_LENGTH_MAX)
        is_urgent = left_s is not None and left_s <= _URGENT_S.get(alert.event, 0)
        return Notification(
            notice_id=notice_id,
            event=alert.event,
            severity="error" if is_urgent else text.severity,
            at=alert.at,
            mesh=self.mesh,
            node=self.node,
            subject=alert.host,
            summary=summary,
            detail="" if alert.detail in {hint, summary} else alert.detail,
            hint=hint,
            key=alert.key,
            impact=text.impact.format(**values),
        )

    def build_summary_notification(
        self, notice_id: str, event: NoticeEvent, count: int, alerts: Sequence[Alert]
    ) -> Notification:
        """Build a summary of `count` alerts of one type that lists the first few subjects."""
        names = [_name_subject(alert) for alert in alerts[:LISTED_HOSTS_MAX]]
        more = f" and {count - len(names)} more" if count > len(names) else ""
        reasons = sorted({alert.detail for alert in alerts if alert.detail})
        example = f"; for example: {reasons[0]}" if reasons else ""
        text = TEXTS[event]
        return Notification(
            notice_id=notice_id,
            event=event,
            severity=text.severity,
            at=self.now,
            mesh=self.mesh,
            node=self.node,
            subject="",
            summary=text.many.format(count=count),
            detail=sanitize_line(f"{', '.join(names)}{more}{example}", 1000),
            hint=text.hint if text.hint and "{" not in text.hint else "certmesh status",
            key=f"{event}:*",
            impact=text.impact,
        )

    def build_test_notification(self, notice_id: str, operator: str) -> Notification:
        return Notification(
            notice_id=notice_id,
            event="notify.test",
            severity="info",
            at=self.now,
            mesh=self.mesh,
            node=self.node,
            subject=self.node,
            summary="test notification: delivery is working",
            detail=sanitize_line(f"requested by {operator}", SUMMARY_LENGTH_MAX),
            key=f"notify.test:{notice_id}",
        )


def format_time_remaining(left_s: int) -> str:
    """Format a duration in the largest unit that fits at least twice, such as "36 hours"."""
    for size_s, unit in ((DAY_S, "day"), (3600, "hour"), (60, "minute"), (1, "second")):
        if left_s >= 2 * size_s or size_s == 1:
            count = max(0, left_s // size_s)
            return f"{count} {unit}" if count == 1 else f"{count} {unit}s"
    raise AssertionError("unreachable: the last unit always matches")


def _format_remedy(problem: HealthProblem) -> str:
    """Return a problem's remedy as one line, or "" if it would have to be cut."""
    remedy = str(health.format_remedy(problem))
    return sanitize_line(remedy, DETAIL_LENGTH_MAX) if len(remedy) <= DETAIL_LENGTH_MAX else ""


def _name_subject(alert: Alert) -> str:
    if not alert.about.startswith(SERVICE_PREFIX):
        return alert.host
    return f"{parse_service_subject(alert.about)[1]} on {alert.host}"

"""Notification logic: expiry thresholds, deduplication, rate limiting and retries."""

import pytest
from msgspec.structs import replace

from broker.common.units import DAY_S, Millis, UnixSeconds
from broker.server.monitoring.health.certificates import compute_expiry_steps_s
from broker.server.monitoring.notifications.logic.alerts import Alert, sanitize_line
from broker.server.monitoring.notifications.logic.delivery import (
    GIVE_UP_S,
    INDIVIDUAL_MAX,
    WINDOW_MS,
    NotificationBuilder,
    NotificationRateLimitWindow,
    OutboxEntry,
    compute_retry_delay_ms,
    format_time_remaining,
)
from broker.server.monitoring.notifications.logic.messages import SERVICE_SUMMARIES
from broker.wire.monitoring.notifications import Notification

START = UnixSeconds(1_800_000_000)


@pytest.mark.parametrize(
    ("lifetime_s", "steps"),
    [
        (90 * DAY_S, [14 * DAY_S, 7 * DAY_S, DAY_S]),
        (30 * DAY_S, [7 * DAY_S, DAY_S]),
        (21 * DAY_S, [7 * DAY_S // 2, 7 * DAY_S // 4]),
        (3 * DAY_S, [DAY_S // 2, DAY_S // 4]),
        (300, [50, 25]),
        (3, []),
    ],
)
def test_expiry_thresholds_fall_after_renewal_due_date(lifetime_s: int, steps: list[int]) -> None:
    due = UnixSeconds(START + lifetime_s * 2 // 3)
    assert list(compute_expiry_steps_s(due, UnixSeconds(START + lifetime_s))) == steps


def test_rate_limiter_sends_a_few_alerts_individually_but_many_as_one_summary() -> None:
    window = NotificationRateLimitWindow()
    window, singles, summary = window.apply_rate_limit(3, Millis(5))
    assert (singles, summary) == (3, False)
    window, singles, summary = window.apply_rate_limit(412, Millis(6))
    assert (singles, summary) == (0, True)
    window, singles, summary = window.apply_rate_limit(9, Millis(7))
    assert (singles, summary) == (0, False), "at most one summary per window"
    window, singles, summary = window.apply_rate_limit(9, Millis(5 + WINDOW_MS))
    assert (singles, summary) == (0, True)


def test_rate_limiter_caps_notifications_for_a_steady_stream_of_alerts() -> None:
    window, notified = NotificationRateLimitWindow(), 0
    waiting = 0
    for second in range(WINDOW_MS // 1000):
        waiting += 1
        window, singles, summary = window.apply_rate_limit(waiting, Millis(second * 1000))
        notified += singles + summary
        waiting = 0 if singles or summary else waiting
    assert notified == INDIVIDUAL_MAX + 1


def test_alert_summary_has_the_total_count_some_hostnames_and_the_first_failure_reason() -> None:
    alerts = [Alert("renewal.failed", f"{n}", f"h{n}", START, detail="no route") for n in range(64)]
    notice = NotificationBuilder("home", "atlas", START).build_summary_notification(
        "00", "renewal.failed", 412, alerts
    )
    assert notice.summary == "renewal is failing for 412 certificates"
    assert "h0, h1" in notice.detail
    assert "and 392 more; for example: no route" in notice.detail
    assert notice.key == "renewal.failed:*"


@pytest.mark.parametrize("event", SERVICE_SUMMARIES)
def test_alert_summary_names_services_and_does_not_count_them_as_hosts(event) -> None:
    alerts = [Alert(event, f"service:01:{name}", "nas", START) for name in ("web", "wiki")]
    builder = NotificationBuilder("home", "atlas", START)
    notice = builder.build_summary_notification("00", event, 2, alerts)
    assert "hosts" not in notice.summary
    assert notice.detail == "web on nas, wiki on nas"


def test_expiry_severity_is_error_only_on_last_day() -> None:
    builder = NotificationBuilder("home", "atlas", START)
    soon = Alert("member.expiring", "a1", "nas", START, 2, str(START + DAY_S))
    later = replace(soon, mark=str(START + 7 * DAY_S))
    assert builder.build_alert_notification("00", soon).severity == "error"
    assert builder.build_alert_notification("00", later).severity == "warning"
    assert "expires in 7 days" in builder.build_alert_notification("00", later).summary


@pytest.mark.parametrize(
    ("left_s", "text"),
    [
        (7 * DAY_S, "7 days"),
        (DAY_S, "24 hours"),
        (5400, "90 minutes"),
        (50, "50 seconds"),
        (1, "1 second"),
    ],
)
def test_format_remaining_picks_readable_unit(left_s: int, text: str) -> None:
    assert format_time_remaining(left_s) == text


def test_sanitize_line_strips_control_characters_and_truncates() -> None:
    assert sanitize_line("a\r\nBcc: x\x1b[2J\u202eb  c", 100) == "a Bcc: x [2J b c"
    assert len(sanitize_line("x" * 10_000, 50)) == 50


def test_outbox_entry_retries_only_failed_targets() -> None:
    notice = Notification("00", "hook.failed", "warning", START, "home", "atlas", "nas", "x")
    entry = OutboxEntry(1, notice, "waiting", 0, {"webhook": (0, ""), "ntfy": (0, "")})
    entry = entry.copy_with_delivery_attempt_result({"webhook"}, ("webhook",), "")
    assert (entry.state, dict(entry.tries)) == ("waiting", {"ntfy": (0, "")})
    entry = entry.copy_with_delivery_attempt_result((), ("ntfy",), "status 500")
    assert (entry.line.waiting, entry.line.errors) == (("ntfy",), ("status 500",))
    assert entry.copy_with_delivery_attempt_result({"ntfy"}, ("ntfy",), "").state == "sent"


def test_retry_delay_doubles_up_to_one_hour() -> None:
    assert [compute_retry_delay_ms(n) for n in (1, 2, 3)] == [30_000, 60_000, 120_000]
    assert compute_retry_delay_ms(50) == 3_600_000


def test_queued_notification_expires_only_after_at_least_one_delivery_attempt() -> None:
    """A suspended laptop must still try to send when it wakes up."""
    notice = Notification("00", "hook.failed", "warning", START, "home", "atlas", "nas", "x")
    day_later = UnixSeconds(START + GIVE_UP_S)
    fresh = OutboxEntry(1, notice, "waiting", 0, {"ntfy": (0, "")})
    assert not fresh.is_expired(day_later)
    tried = fresh.copy_with_delivery_attempt_result((), ("ntfy",), "status 500")
    assert tried.is_expired(day_later)
    assert not tried.is_expired(UnixSeconds(day_later - 1))


@pytest.mark.parametrize("kind", ["ca", "root", "guest", "ssh", "member"])
def test_alert_after_the_expiry_does_not_count_down(kind) -> None:
    alert = Alert(f"{kind}.expiring", "ab", "tv", 100, mark="100")
    notice = NotificationBuilder("home", "atlas", 100).build_alert_notification("1", alert)
    assert "has expired" in notice.summary

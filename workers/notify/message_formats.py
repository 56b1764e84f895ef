"""Sans-IO formatting of notifications as email and push messages.

Text that originates from a host is reduced to one printable line before it is used in a header or a
subject.
"""

import base64
from collections.abc import Mapping
from types import MappingProxyType

from broker.common.display.formatting import format_rfc3339
from broker.common.text import replace_unprintable, truncate
from broker.wire.monitoring.notifications import Notification, Severity

IDLE = "idle (no targets are configured in [notify])"
TITLE_LENGTH_MAX = 200
BODY_LENGTH_MAX = 3_000
"""ntfy turns messages longer than 4,096 bytes into attachments."""
SEND_INTERVAL_MS: Mapping[str, int] = MappingProxyType(
    {"slack": 1_000, "discord": 2_000, "teams": 250}
)
"""The pause after each message that keeps a burst within the service's rate limit."""

_PRIORITY: Mapping[Severity, str] = MappingProxyType({"info": "3", "warning": "4", "error": "5"})
_TAGS: Mapping[Severity, str] = MappingProxyType(
    {"info": "information_source", "warning": "warning", "error": "rotating_light"}
)


class NotificationSendError(Exception):
    """A target did not accept a notification."""

    def __init__(self, detail: str, retry_after_ms: int = 0) -> None:
        super().__init__(detail)
        self.detail = detail
        self.retry_after_ms = retry_after_ms


def to_single_line(text: str, limit: int) -> str:
    """Replace line breaks and unprintable characters with spaces, and truncate."""
    printable = replace_unprintable(text, " ")
    return truncate(printable, limit)


def format_notification_title(notice: Notification) -> str:
    """Return the email subject or push title of a notification."""
    prefix = f"certmesh {notice.mesh}" if notice.mesh else "certmesh"
    return to_single_line(f"[{prefix}] {notice.summary}", TITLE_LENGTH_MAX)


def format_email_body_lines(notice: Notification) -> list[str]:
    """Return the lines of the email body, one field per line."""
    rows = (
        ("summary", notice.summary),
        ("host", notice.subject),
        ("detail", notice.detail),
        ("impact", notice.impact),
        ("action", notice.hint),
        ("time", format_rfc3339(notice.at)),
        ("mesh", notice.mesh),
        ("sent by", notice.node),
        ("event", f"{notice.event} ({notice.severity})"),
        ("id", notice.notice_id),
    )
    return [f"{name:<8} {to_single_line(value, 1024)}" for name, value in rows if value]


def format_push_notification_body(notice: Notification) -> str:
    """Return the body of a push message, without the title."""
    action = notice.hint and f"What to do: {notice.hint}"
    parts = [to_single_line(part, 1024) for part in (notice.detail, notice.impact, action) if part]
    footer = f"{notice.event} on {notice.node}, {format_rfc3339(notice.at)}"
    text = "\n".join([*parts, to_single_line(footer, 1024)])
    return text.encode()[:BODY_LENGTH_MAX].decode(errors="ignore")


def build_ntfy_headers(notice: Notification) -> dict[str, str]:
    """Return the ntfy headers for title, priority and tags."""
    return {
        "Title": encode_http_header_value(format_notification_title(notice)),
        "Priority": _PRIORITY[notice.severity],
        "Tags": _TAGS[notice.severity],
    }


def encode_http_header_value(text: str) -> str:
    """Encode `text` for an HTTP header, using RFC 2047 unless it is printable ASCII."""
    if text.isascii() and text.isprintable():
        return text
    return f"=?UTF-8?B?{base64.b64encode(text.encode()).decode()}?="

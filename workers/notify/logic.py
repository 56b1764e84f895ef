"""Sans-IO formatting of notifications for each target, and checking of HTTP responses.

Text that originates from a host is reduced to one printable line before it is used in a header or a
subject.
"""

import base64
from collections.abc import Mapping
from types import MappingProxyType

import msgspec

from broker.runtime.formatting import format_rfc3339
from broker.text import replace_unprintable, truncate
from broker.wire.notifications import Notification, Severity

SCHEMA = "certmesh.notice/1"
IDLE = "idle (no targets are configured in [notify])"
TITLE_LENGTH_MAX = 200
BODY_LENGTH_MAX = 3_000
"""ntfy turns messages longer than 4,096 bytes into attachments."""
RETRY_S_MAX = 3_600
RETRY_DIGITS_MAX = 9
OK = range(200, 300)

_PRIORITY: Mapping[Severity, str] = MappingProxyType({"info": "3", "warning": "4", "error": "5"})
_TAGS: Mapping[Severity, str] = MappingProxyType(
    {"info": "information_source", "warning": "warning", "error": "rotating_light"}
)


class NotificationSendError(Exception):
    """A target did not accept a notification. Carries the reason and the requested retry delay."""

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


def encode_webhook_body(notice: Notification) -> bytes:
    """Serialize a notification as JSON, with its timestamp in RFC 3339 format."""
    fields = msgspec.structs.asdict(notice)
    return msgspec.json.encode({"schema": SCHEMA, **fields, "at": format_rfc3339(notice.at)})


def check_http_status_is_success(status: int, retry_after: str) -> None:
    """Check that the HTTP status is 2xx.

    Raises: NotificationSendError: Any other status. Redirects are not followed, because the
    operator did not configure their destination.
    """
    if status in OK:
        return
    digits = retry_after if retry_after.isascii() and retry_after.isdigit() else "0"
    # Truncate first: a header can hold more digits than int() accepts.
    wait_s = min(int(digits[:RETRY_DIGITS_MAX]), RETRY_S_MAX)
    raise NotificationSendError(f"returned HTTP status {status}", wait_s * 1000)

"""Sans-IO reading of a receiver's HTTP response: why it refused, and when to try again."""

import contextlib
import re
from collections.abc import Iterable
from email.utils import mktime_tz, parsedate_tz

import msgspec

from workers.notify.message_formats import NotificationSendError, to_single_line

RETRY_S_MAX = 3_600
REASON_LENGTH_MAX = 160
SECRET_LENGTH_MIN = 4
OK = range(200, 300)
_REASON_FIELDS = ("errorDescription", "message", "error", "detail")


def check_http_response(
    status: int, retry_after: str, body: bytes, now: float, secrets: Iterable[str] = ()
) -> None:
    """Check that the status is 2xx. `secrets` are removed from the receiver's reason.

    Raises:
        NotificationSendError: Any other status. Redirects are not followed, because the operator
            did not configure their destination.
    """
    if status in OK:
        return
    reason = _extract_reason(body)
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= SECRET_LENGTH_MIN:
            reason = reason.replace(secret, "...")
    reason = to_single_line(" ".join(reason.split()), REASON_LENGTH_MAX)
    wait_ms = round(min(max(_parse_retry_after_s(retry_after, now), 0), RETRY_S_MAX) * 1000)
    raise NotificationSendError(f"returned HTTP status {status}{reason and f': {reason}'}", wait_ms)


def _parse_retry_after_s(text: str, now: float) -> float:
    """Parse seconds, which Discord sends with a fraction, or an HTTP date. Return 0 if invalid."""
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text.strip()):
        return float(text)
    with contextlib.suppress(ValueError, OverflowError, IndexError):
        if date := parsedate_tz(text):
            return mktime_tz(date) - now
    return 0


def _extract_reason(body: bytes) -> str:
    """Return the message of a JSON error, the title of a web page, or else the text itself."""
    text = body.decode(errors="replace").strip()
    if text.startswith("<"):
        title = re.search(r"<title>([^<]*)", text, re.IGNORECASE)
        return title[1] if title else ""
    with contextlib.suppress(msgspec.MsgspecError, RecursionError):
        error = msgspec.json.decode(text)
        while isinstance(error, dict):
            error = next((error[name] for name in _REASON_FIELDS if error.get(name)), None)
        if isinstance(error, str):
            return error
    return text

"""Jinja filters that only the dashboard uses."""

from datetime import UTC, datetime

from broker.common.display.formatting import format_date

_SAME_YEAR_S = 300 * 86_400
_SOON_S = 2 * 86_400
TRUNCATE_LENGTH = 280


def format_day_and_month(at: int, now: int) -> str:
    """Format a date as `12 December`, adding the year if distant or the time if within two days."""
    try:
        date = datetime.fromtimestamp(at, UTC)
    except ValueError, OverflowError, OSError:
        return format_date(at)
    year = f" {date.year}" if abs(at - now) > _SAME_YEAR_S else ""
    time = f"{date:%H:%M} UTC on " if 0 <= at - now < _SOON_S else ""
    return f"{time}{date.day} {date:%B}{year}"


def truncate_text(text: str) -> str:
    """Truncate long text, such as hook output, at the end of a word."""
    if len(text) <= TRUNCATE_LENGTH:
        return text
    words = text[: TRUNCATE_LENGTH + 1].rpartition(" ")[0]
    return f"{words.rstrip(' ,;:') or text[:TRUNCATE_LENGTH]}…"


def make_qr_code_data_uri(text: str) -> str:
    """Return a QR code for `text` as an SVG data URI."""
    import segno  # noqa: PLC0415 (needed only for QR codes)

    code = segno.make(text, error="l", micro=False)
    return str(code.svg_data_uri(scale=4, border=4, light="#fff"))


def plural(count: int, singular: str, plural_form: str = "") -> str:
    """Format a count with its noun: `1 host`, `3 hosts`."""
    return f"{count:,} {singular if count == 1 else plural_form or singular + 's'}"

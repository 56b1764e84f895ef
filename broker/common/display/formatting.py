"""Pure functions that format text, timestamps, sizes and fingerprints for display.

Names, reasons and log lines come from other machines, so everything that is printed goes through
`escape_for_terminal`.
"""

import re
import unicodedata
from datetime import UTC, datetime

SHORT_ID_LENGTH = 12
_UNSAFE_CATEGORIES = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
"""Unicode categories that can control a terminal or change text direction. None has letters."""
_SPELLING_JOINER = re.compile("(?<=[\u0620-\u0dff])[\u200c\u200d]")
"""In Persian and in the Indic scripts, a joiner changes the shape of the letter before it."""


def find_unprintable(text: str) -> str:
    """Return the first character that is invisible and no part of a word's spelling, or ""."""
    return next((char for char in _SPELLING_JOINER.sub("", text) if not char.isprintable()), "")


def escape_for_terminal(text: str) -> str:
    """Escape every character that could control a terminal.

    A host named `ESC [2J` must not clear the screen when members are listed, and a right-to-left
    override must not make one name look like another.
    """
    if text.isprintable():
        return text
    return "".join(
        _escape_char(char)
        if unicodedata.category(char) in _UNSAFE_CATEGORIES
        and not _SPELLING_JOINER.match(text, index)
        else char
        for index, char in enumerate(text)
    )


def _escape_char(char: str) -> str:
    code = ord(char)
    if code <= 0xFF:  # noqa: PLR2004 (two hex digits)
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"  # noqa: PLR2004 (four digits)


def format_rfc3339(at: int) -> str:
    """Format a Unix time as `2026-11-23T13:20:00Z`, or as a plain number if out of range."""
    try:
        return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    except ValueError, OverflowError, OSError:
        return str(at)


def format_date(at: int) -> str:
    """Format a Unix time as a UTC date."""
    return format_rfc3339(at)[:10]


def format_datetime(at: int) -> str:
    """Format a Unix time as a UTC date and time, to the minute."""
    return format_rfc3339(at)[:16].replace("T", " ")


def format_expiry(at: int, now: int) -> str:
    """Format an expiry as a UTC date, adding the time if it is less than two days away."""
    text = format_rfc3339(at)
    return text[:10] if at - now >= 2 * 86_400 else f"{text[:10]} {text[11:16]} UTC"


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Return `1 node` or `2 nodes`. Pass `plural` if it is not `singular` plus an s."""
    return f"{count} {singular if count == 1 else plural or f'{singular}s'}"


def format_size(size_bytes: int) -> str:
    """Format a size in the largest unit that gives at least 2: `512 MiB`, `76 GiB`."""
    for unit, shift in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >> shift >= 2:  # noqa: PLR2004 (see the docstring)
            return f"{size_bytes >> shift} {unit}"
    return f"{size_bytes} bytes"


def group_digits(digits: str, size: int = 4) -> str:
    """Split hex digits or a TOTP key into groups for easy comparison: `9f3a 41c2 ...`."""
    return " ".join(digits[start : start + size] for start in range(0, len(digits), size))


def short_serial(serial: str) -> str:
    """Abbreviate a serial number to three bytes (`4c:11:e0…`), or return `-` if it is empty."""
    if not serial:
        return "-"
    pairs = [serial[start : start + 2] for start in range(0, min(len(serial), 6), 2)]
    return ":".join(pairs) + ("…" if len(serial) > 6 else "")  # noqa: PLR2004 (three bytes)


def short_id(identity: str) -> str:
    """Abbreviate an ID. Commands accept any unambiguous prefix."""
    return identity[:SHORT_ID_LENGTH]

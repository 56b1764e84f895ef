"""Read the last lines of a process log for the dashboard, truncating long lines.

Logs contain no secrets but may contain untrusted text. This module returns plain text, and the
template escapes it.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

LINES_SHOWN = 50
BYTES_READ = 256 * 1024
TEXT_LENGTH_MAX = 600
TONES = {"warning": "warn", "error": "bad", "critical": "bad"}
_COMMON_FIELDS = frozenset({"ts", "level", "event", "node", "worker", "pid"})
"""Fields that every line has. They get separate columns or are omitted."""


class LogLine(msgspec.Struct, frozen=True):
    """A log line. `at` is an RFC 3339 timestamp, or empty if the line is not JSON."""

    text: str
    at: str = ""
    event: str = ""
    tone: str = "plain"


class LogTail(msgspec.Struct, frozen=True):
    """The last lines of a log, oldest first, or the error that prevented reading them."""

    file: str
    lines: tuple[LogLine, ...] = ()
    error: str = ""


def read_log_tail(directory: Path, name: str) -> LogTail:
    """Return the end of a process's log, including the rotated file if the current one is short."""
    file = directory / f"{name}.log"
    if file.parent != directory or os.sep in name:
        return LogTail(name, error="no such log file on this host")
    try:
        newest = _read_last_lines(file)
    except OSError as error:
        return LogTail(str(file), error=error.strerror or "cannot read the file")
    if len(newest) < LINES_SHOWN:
        newest = [*_read_rotated_log_tail(file), *newest]
    return LogTail(str(file), tuple(map(parse_log_line, newest[-LINES_SHOWN:])))


def parse_log_line(raw: bytes) -> LogLine:
    """Parse a JSON log line for display, falling back to the raw text."""
    try:
        fields = msgspec.json.decode(raw, type=dict[str, Any])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return LogLine(_truncate_log_text(raw.decode(errors="replace")))
    return LogLine(
        text=_truncate_log_text("  ".join(_format_extra_log_fields(fields))),
        at=str(fields.get("ts", ""))[:40],
        event=_truncate_log_text(str(fields.get("event", ""))),
        tone=TONES.get(str(fields.get("level")), "plain"),
    )


def _format_extra_log_fields(fields: Mapping[str, Any]) -> Iterator[str]:
    for name, value in fields.items():
        if name == "traceback":  # show only the exception line
            yield str(value).rstrip().rpartition("\n")[2]
        elif name not in _COMMON_FIELDS and value not in ("", None):
            yield f"{name}={value}"


def _truncate_log_text(text: str) -> str:
    return text if len(text) <= TEXT_LENGTH_MAX else f"{text[:TEXT_LENGTH_MAX]}…"


def _read_rotated_log_tail(file: Path) -> list[bytes]:
    try:
        return _read_last_lines(file.with_name(f"{file.name}.1"))
    except OSError:
        return []


def _read_last_lines(file: Path) -> list[bytes]:
    """Return the last complete lines of a file.

    Raises:
        OSError: The file is missing, unreadable or a symlink.
    """
    descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    with os.fdopen(descriptor, "rb") as opened:
        start = max(0, os.fstat(descriptor).st_size - BYTES_READ)
        opened.seek(start)
        lines = opened.read(BYTES_READ).splitlines()
    return lines[1 if start else 0 :][-LINES_SHOWN:]

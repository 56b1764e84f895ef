"""Read the log files of a node's programs, and print them as one stream."""

import contextlib
import json
import os
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec

from broker.common.display.formatting import escape_for_terminal
from broker.common.errors import StorageError

LEVELS = ("debug", "info", "warning", "error")
READ_BYTES_MAX = 8 << 20
"""More than a log file holds before it is rotated."""
SUPERVISORD = "supervisord"
_SHOWN_SEPARATELY = frozenset({"ts", "level", "event", "node", "worker", "pid", "traceback"})
_SUPERVISORD_LEVELS = {"DEBG": "debug", "INFO": "info", "WARN": "warning"}


class LogEntry(msgspec.Struct, frozen=True):
    """One line. A line that is not JSON has only `message`, with an estimated time and level."""

    at: str
    program: str
    level: str
    message: str
    fields: dict[str, Any] = {}


def merge(streams: Iterable[Iterable[LogEntry]], levels: tuple[str, ...]) -> list[LogEntry]:
    """Return the entries that have one of these levels, oldest first."""
    entries = (entry for stream in streams for entry in stream if entry.level in levels)
    return sorted(entries, key=lambda entry: entry.at)


def print_entries(entries: Iterable[LogEntry], *, as_json: bool) -> None:
    for entry in entries:
        sys.stdout.write((format_json(entry) if as_json else format_text(entry)) + "\n")


def format_json(entry: LogEntry, **more: object) -> str:
    """Return one line of ASCII, in which control characters stay escaped."""
    return json.dumps({"schema": "certmesh.log-line/1", **msgspec.structs.asdict(entry), **more})


def format_text(entry: LogEntry) -> str:
    """Return one line and any traceback, with control characters escaped."""
    details = "".join(
        f"  {name}={value}"
        for name, value in entry.fields.items()
        if name not in _SHOWN_SEPARATELY and value not in ("", None)
    )
    line = f"{entry.at[:19]}Z  {entry.level:<7}  {entry.program:<11}  {entry.message}{details}"
    traceback = str(entry.fields.get("traceback") or "")
    return "\n".join(map(escape_for_terminal, (line, *traceback.splitlines())))


class LogReader:
    """Reads one program's log, and keeps its place across rotations."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._rotated = file.with_name(f"{file.name}.1")
        self._inode = self._offset = 0

    def read_tail(self, size_bytes: int) -> list[LogEntry]:
        """Return the entries in about the last `size_bytes` of the log."""
        newest = self._read(self._file, -size_bytes)
        place = self._inode, self._offset
        older = (
            self._read(self._rotated, self._offset - size_bytes) if place[1] < size_bytes else []
        )
        self._inode, self._offset = place
        return older + newest

    def skip_to_end(self) -> None:
        """Pass over what the log holds now, even if it is unreadable."""
        with contextlib.suppress(OSError):
            status = self._file.lstat()
            self._inode = status.st_ino
            self._offset = status.st_size

    def read_new_entries(self) -> list[LogEntry]:
        """Return the entries written since the last call. An unchanged log is not opened.

        Raises:
            StorageError: The log is unreadable.
        """
        if self._is_at_end():
            return []
        missed = self._read(self._rotated, None) if self._was_rotated() else []
        return missed + self._read(self._file, None)

    def _is_at_end(self) -> bool:
        try:
            status = self._file.lstat()
        except OSError:
            return False
        return (status.st_ino, status.st_size) == (self._inode, self._offset)

    def _was_rotated(self) -> bool:
        try:
            return self._rotated.stat().st_ino == self._inode
        except OSError:
            return False

    def _read(self, path: Path, from_end: int | None) -> list[LogEntry]:
        """Read whole log lines from offset `from_end`, relative to the end of the file.

        If `from_end` is None, continue where the previous read stopped.
        """
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
            with os.fdopen(descriptor, "rb") as file:
                status = os.fstat(descriptor)
                if from_end is not None:
                    start = max(0, status.st_size + from_end)
                else:
                    is_same = status.st_ino == self._inode and self._offset <= status.st_size
                    start = self._offset if is_same else 0
                file.seek(start)
                content = file.read(READ_BYTES_MAX)
        except FileNotFoundError:
            return []
        except OSError as error:
            raise StorageError(
                f"cannot read {path}: {error.strerror}", hint="run the command as the node's user"
            ) from None
        content = content[: content.rfind(b"\n") + 1]
        self._inode = status.st_ino
        self._offset = start + len(content)
        lines = content.splitlines()[1 if start and from_end is not None else 0 :]
        modified_at = _format_time(datetime.fromtimestamp(status.st_mtime, UTC))
        return list(_parse_lines_backward(self._file.stem, lines, modified_at))[::-1]


def _parse_lines_backward(program: str, lines: list[bytes], at: str) -> Iterator[LogEntry]:
    """Parse from the last line, so that a line without a time takes that of the next one."""
    for line in reversed(lines):
        if line.strip():
            entry = _parse_json_line(program, line) or _parse_text_line(program, line, at)
            at = entry.at
            yield entry


def _parse_json_line(program: str, line: bytes) -> LogEntry | None:
    try:
        fields = msgspec.json.decode(line, type=dict[str, Any])
        level = fields["level"] if fields["level"] in LEVELS else "error"
        return LogEntry(str(fields["ts"]), program, level, str(fields["event"]), fields)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, KeyError:
        return None


def _parse_text_line(program: str, line: bytes, at: str) -> LogEntry:
    """Parse a line of supervisord or of `log.format = "console"`. Other text reports a failure."""
    text = line.decode(errors="replace")
    if program == SUPERVISORD:
        try:
            date, time, level, message = text.split(" ", 3)
            at = _format_time(datetime.fromisoformat(f"{date} {time}").astimezone(UTC))
            return LogEntry(at, program, _SUPERVISORD_LEVELS.get(level, "error"), message)
        except ValueError:
            pass
    label = text[9:14].strip().lower()
    level = next((name for name in LEVELS if label and name.startswith(label)), "error")
    return LogEntry(at, program, level, text)


def _format_time(time: datetime) -> str:
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")

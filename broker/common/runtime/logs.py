"""Non-blocking structured logging, as JSON lines or in a short console format.

A line is a fixed `EventName` plus fields. Values may come from untrusted input such as host names
and request bodies, so unprintable characters are escaped and long values are truncated. A full pipe
must not block the process: the line is dropped, and the next line that is written reports how many
were lost.
"""

import contextlib
import logging
import os
import select
import socket
import stat
import sys
import traceback
from datetime import UTC, datetime
from typing import Any, Protocol, override

from pythonjsonlogger.core import LogData
from pythonjsonlogger.msgspec import MsgspecFormatter

from broker.common.runtime.log_events import DEBUG_EVENTS, ERROR_EVENTS, WARNING_EVENTS, EventName
from broker.common.settings.sections import Settings

VALUE_CHARACTERS_MAX = 2048
TRACE_CHARACTERS_MAX = 16_384
PIPE_BYTES = 4096
"""PIPE_BUF on Linux: a pipe that polls as writable accepts this many bytes without blocking."""

_LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}
_LEVEL_LABELS = {10: "DEBUG", 20: "INFO ", 30: "WARN ", 40: "ERROR", 50: "ERROR"}
_logger = logging.getLogger("certmesh")


class LogTarget(Protocol):
    """A log destination: any object with a file descriptor."""

    def fileno(self) -> int: ...


def setup_logs(
    settings: Settings, service: str, *, stream: LogTarget | None = None, instance: str = ""
) -> None:
    """Send all logging of this process to `stream`.

    Args:
        settings: Provides `[log]` and the node name.
        service: The service name, used if there is no instance name.
        stream: Defaults to standard output, which the watchdog must not write to.
        instance: The name of this process within its service. Defaults to the supervisord process
            name.
    """
    target = sys.stdout if stream is None else stream
    worker = instance or os.environ.get("SUPERVISOR_PROCESS_NAME") or service
    base = {"node": settings.node.name or socket.gethostname(), "worker": worker}
    handler = NonBlockingHandler(target)
    handler.setFormatter(_choose_formatter(settings, target, base))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    # Libraries log only warnings and errors. Our own logger follows the setting.
    root.setLevel(max(_LEVELS[settings.log.level], logging.WARNING))
    _logger.setLevel(_LEVELS[settings.log.level])
    logging.raiseExceptions = False


def log(event: EventName, *, level: str | int | None = None, **fields: Any) -> None:
    """Log one event. `level` defaults to the event's usual level.

    The fields `request_id` and `term` are written first. Never pass secrets, keys or CSR bodies.
    """
    level_number = (
        _LEVELS[level] if isinstance(level, str) else level or get_default_log_level(event)
    )
    if _logger.isEnabledFor(level_number):
        _logger.log(level_number, {"event": event.value, **fields})


def log_crash(error: BaseException) -> None:
    """Log the traceback of an unexpected exception before the process exits with status 1."""
    trace = "".join(traceback.format_exception(error))[-TRACE_CHARACTERS_MAX:]
    if logging.getLogger().handlers:
        _logger.error({"event": EventName.PROCESS_CRASHED.value, "traceback": trace})
    else:
        sys.stderr.write(trace)


def sanitize_log_value(value: object, limit: int = VALUE_CHARACTERS_MAX) -> object:
    """Make a value safe to log: truncate it to `limit` and escape unprintable characters."""
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, list | tuple | set | frozenset):
        return [sanitize_log_value(item, limit) for item in list(value)[:100]]
    text = value.hex() if isinstance(value, bytes) else str(value)
    return escape_unprintable(text[:limit])


def escape_unprintable(text: str) -> str:
    r"""Return `text` with every unprintable character as `\xNN`, `\uNNNN`, or `\n`."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


class JSONFormatter(MsgspecFormatter):
    """Formats JSON lines: ts, level, event, node, worker, pid, request_id, term, other fields."""

    def __init__(self, base: dict[str, str]) -> None:
        super().__init__([])
        self._base = base

    @override
    def add_fields(
        self, log_data: LogData, record: logging.LogRecord, message_dict: dict[str, Any]
    ) -> None:
        """Fill `log_data` in the documented order."""
        fields = _extract_log_record_fields(record)
        timestamp = datetime.fromtimestamp(record.created, tz=UTC)
        log_data["ts"] = timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        log_data["level"] = record.levelname.lower()
        log_data["event"] = fields.pop("event")
        log_data.update(self._base)
        log_data["pid"] = record.process
        for name in ("request_id", "term"):
            if name in fields:
                log_data[name] = fields.pop(name)
        trace = message_dict.get("traceback")
        log_data.update(fields)
        if trace is not None:
            log_data["traceback"] = trace


class ConsoleFormatter(logging.Formatter):
    """Formats lines for a terminal: `12:04:11 WARN  hooks     hook.failed  host=pi-4 exit=1`."""

    def __init__(self, base: dict[str, str]) -> None:
        super().__init__()
        self._worker = base["worker"]

    @override
    def format(self, record: logging.LogRecord) -> str:
        """Format the line, followed by the traceback if there is one."""
        fields = _extract_log_record_fields(record)
        timestamp = datetime.fromtimestamp(record.created).astimezone()
        event = fields.pop("event")
        trace = record.msg.get("traceback") if isinstance(record.msg, dict) else None
        fields.pop("traceback", None)
        tail = " ".join(f"{name}={_quote_if_needed(value)}" for name, value in fields.items())
        head = (
            f"{timestamp:%H:%M:%S} {_LEVEL_LABELS.get(record.levelno, 'INFO ')} "
            f"{self._worker:<9} {event}"
        )
        trace_text = f"\n{trace.rstrip()}" if trace else ""
        return (f"{head}  {tail}" if tail else head) + trace_text


class NonBlockingHandler(logging.Handler):
    """A handler that writes to a descriptor and drops lines instead of blocking."""

    def __init__(self, target: LogTarget) -> None:
        super().__init__()
        self._target = target
        self._lost = 0
        self._partial_line = False

    @override
    def emit(self, record: logging.LogRecord) -> None:
        """Write one line, or count it as lost."""
        if self._lost and isinstance(record.msg, dict):
            record.msg = {**record.msg, "lost": self._lost}
        line = ("\n" if self._partial_line else "") + self.format(record) + "\n"
        if self._try_write_line(line.encode(errors="backslashreplace")):
            self._lost = 0
        else:
            self._lost += 1

    def _try_write_line(self, line: bytes) -> bool:
        # A full disk (ENOSPC) or a closed pipe (EPIPE) only loses this line.
        with contextlib.suppress(OSError, ValueError):
            descriptor = self._target.fileno()
            pipe = stat.S_ISFIFO(os.fstat(descriptor).st_mode)
            sent = _write_to_pipe(descriptor, line) if pipe else os.write(descriptor, line)
            self._partial_line = 0 < sent < len(line) or (self._partial_line and sent == 0)
            return sent == len(line)
        return False


def _write_to_pipe(descriptor: int, line: bytes) -> int:
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT)
    sent = 0
    while sent < len(line) and poller.poll(0):
        sent += os.write(descriptor, line[sent : sent + PIPE_BYTES])
    return sent


def _choose_formatter(
    settings: Settings, target: LogTarget, base: dict[str, str]
) -> logging.Formatter:
    log_format = settings.log.format
    if log_format == "auto":
        log_format = "console" if _is_terminal(target) else "json"
    return ConsoleFormatter(base) if log_format == "console" else JSONFormatter(base)


def _is_terminal(target: LogTarget) -> bool:
    try:
        return os.isatty(target.fileno())
    except OSError, ValueError:
        return False


def get_default_log_level(event: EventName) -> int:
    """Return the level at which an event is logged by default."""
    if event in ERROR_EVENTS:
        return logging.ERROR
    if event in WARNING_EVENTS:
        return logging.WARNING
    return logging.DEBUG if event in DEBUG_EVENTS else logging.INFO


def _extract_log_record_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return a record's fields. A library's message becomes a `library.spoke` event."""
    if isinstance(record.msg, dict):
        return {str(name): sanitize_log_value(value) for name, value in record.msg.items()}
    fields: dict[str, Any] = {
        "event": EventName.LIBRARY_SPOKE.value,
        "library": record.name,
    }
    fields["text"] = sanitize_log_value(record.getMessage())
    if record.exc_info:
        fields["traceback"] = sanitize_log_value(
            "".join(traceback.format_exception(*record.exc_info))
        )
    return fields


def _quote_if_needed(value: object) -> str:
    text = str(value)
    if text and not set(text) & set(" \"'="):
        return text
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'

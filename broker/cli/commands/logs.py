"""`certmesh logs`: show the logs of this node's programs as one stream.

It reads only the log files, so it works while the node is stopped or its settings are invalid.
"""

import os
import select
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NoReturn

import click
import msgspec

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.common.errors import NotFoundError, StorageError
from broker.common.runtime.parent_death import die_with_parent
from broker.wire.monitoring.problems import ProblemCode

LEVELS = ("debug", "info", "warning", "error")
READ_BYTES_MAX = 8 << 20
"""More than a log file holds before it is rotated."""
BYTES_PER_LINE = 2_048
"""How much of a file's end is read for each line to show, unless lines are filtered."""
POLL_INTERVAL_MS = 250
RETRY_MS = 60_000
SUPERVISORD = "supervisord"
ALL_PROGRAMS = ("*",)
_SHOWN_SEPARATELY = frozenset({"ts", "level", "event", "node", "worker", "pid", "traceback"})
_SUPERVISORD_LEVELS = {"DEBG": "debug", "INFO": "info", "WARN": "warning"}


class LogEntry(msgspec.Struct, frozen=True):
    """One line. A line that is not JSON has only `message`, with an estimated time and level."""

    at: str
    program: str
    level: str
    message: str
    fields: dict[str, Any] = {}


@click.command(cls=CommandWithGlobalOptions)
@click.argument("programs", nargs=-1, metavar="[PROGRAM]...")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0, 100_000),
    default=50,
    show_default=True,
    help="Number of recent lines to show.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines.")
@click.option("--level", type=click.Choice(LEVELS), help="Hide lines below this level.")
@pass_session
def logs(
    ctx: CLIContext, *, programs: tuple[str, ...], lines: int, follow: bool, level: str | None
) -> None:
    """Show the logs of this node's programs.

    PROGRAM is a name from `certmesh ps`, or supervisord. For the output of hooks, see `certmesh
    hook log`.
    """
    ctx.require_settings_file()
    directory = ctx.home / "log"
    levels = LEVELS[LEVELS.index(level or "debug") :]
    tail_bytes = READ_BYTES_MAX if level else min((lines + 32) * BYTES_PER_LINE, READ_BYTES_MAX)
    readers = {file: _LogReader(file) for file in _select_log_files(directory, programs)}
    _check_each_program_has_a_log(directory, programs)
    entries = _merge((reader.read_tail(tail_bytes) for reader in readers.values()), levels)
    _print_entries(ctx, entries[max(0, len(entries) - lines) :])
    if follow:
        _follow(ctx, directory, programs, readers, levels)
    if not entries:
        ctx.screen.print_note(f"no log entries in {directory}")


def fork_log_follower(ctx: CLIContext) -> None:
    """Start a process that copies new log lines to standard output until this one exits."""
    directory = ctx.paths.log
    parent = os.getpid()
    readers = {file: _LogReader(file) for file in directory.glob("*.log")}
    for reader in readers.values():
        reader.read_tail(0)
    sys.stdout.flush()
    if os.fork():
        return
    try:
        os.setresuid(*[os.geteuid()] * 3)  # give up the saved root ID
        die_with_parent()
        while os.getppid() == parent:
            try:
                _follow(ctx, directory, ALL_PROGRAMS, readers, LEVELS)
            except StorageError as error:
                ctx.screen.warn(ProblemCode.LOG_UNREADABLE, error.detail)
                select.poll().poll(RETRY_MS)
    finally:
        os._exit(0)


def _follow(
    ctx: CLIContext,
    directory: Path,
    programs: tuple[str, ...],
    readers: dict[Path, "_LogReader"],
    levels: tuple[str, ...],
) -> NoReturn:
    sleeper = select.poll()
    while True:
        sys.stdout.flush()
        sleeper.poll(POLL_INTERVAL_MS)
        for file in _select_log_files(directory, programs):
            readers.setdefault(file, _LogReader(file))
        _print_entries(
            ctx, _merge((reader.read_new_log_entries() for reader in readers.values()), levels)
        )


def _select_log_files(directory: Path, programs: tuple[str, ...]) -> list[Path]:
    files = sorted(directory.glob("*.log"))
    if programs == ALL_PROGRAMS:
        return files
    if not programs:
        return [file for file in files if file.stem != SUPERVISORD]
    return [
        file
        for file in files
        if {file.stem, _strip_worker_index_from_name(file.stem)} & set(programs)
    ]


def _strip_worker_index_from_name(program: str) -> str:
    """Return a program's name without its instance number: `renewal` for `renewal-0`."""
    return program.rstrip("0123456789").removesuffix("-")


def _check_each_program_has_a_log(directory: Path, programs: tuple[str, ...]) -> None:
    for program in programs:
        if not _select_log_files(directory, (program,)):
            known = sorted(
                {_strip_worker_index_from_name(file.stem) for file in directory.glob("*.log")}
            )
            raise NotFoundError(
                f"there is no log of {program} in {directory}",
                hint=f"choose from: {', '.join(known)}" if known else "start the node first",
            )


def _merge(streams: Iterable[Iterable[LogEntry]], levels: tuple[str, ...]) -> list[LogEntry]:
    entries = (entry for stream in streams for entry in stream if entry.level in levels)
    return sorted(entries, key=lambda entry: entry.at)


def _print_entries(ctx: CLIContext, entries: Iterable[LogEntry]) -> None:
    for entry in entries:
        if ctx.json:
            ctx.screen.print_json("log-line", msgspec.structs.asdict(entry))
            continue
        details = "".join(
            f"  {name}={value}"
            for name, value in entry.fields.items()
            if name not in _SHOWN_SEPARATELY and value not in ("", None)
        )
        ctx.screen.verbatim.line(
            f"{entry.at[:19]}Z  {entry.level:<7}  {entry.program:<11}  {entry.message}{details}"
        )
        if traceback := entry.fields.get("traceback"):
            ctx.screen.print_multiline(str(traceback))


class _LogReader:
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

    def read_new_log_entries(self) -> list[LogEntry]:
        """Return the entries written since the last call."""
        missed = self._read(self._rotated, None) if self._was_rotated() else []
        return missed + self._read(self._file, None)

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
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, KeyError):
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

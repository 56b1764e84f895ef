"""Exponential restart backoff for processes that keep exiting.

Supervisord delays a restart only if a program exits within `startsecs`. A program that exits
slightly later is restarted immediately, forever. Each process therefore counts its own exits in a
file in the run directory. After five consecutive early exits it sleeps before starting work: one
second, then two, up to a minute. Because the process itself sleeps, a stop takes effect at once and
nothing else has to restart it. SIGKILL does not count as an early exit: the cause was external, and
other processes are waiting for this one.
"""

import contextlib
import os
import select
import zlib
from pathlib import Path

import msgspec

from broker.common.clock import boottime_ms
from broker.common.runtime.exit_history import ProcessExit, read_last_exit_of_each_process
from broker.common.runtime.files import FILE_MODE, SHARED_FILE_MODE, is_group_shared_directory
from broker.common.settings import shared
from broker.common.settings.sections import Settings
from broker.common.units import Millis, compute_backoff_ms

EXITS_BEFORE_BACKOFF = 5
"""Early exits allowed before backoff starts. On invalid settings, supervisord gives up sooner."""

WAIT_MS_MIN = 1000
WAIT_MS_MAX = 60_000
STABLE_AFTER_MS = 60_000
"""Running for this long resets the exit count."""

DIRECTORY = "starts"
BYTES_MAX = 65_536


class ProcessStartRecord(msgspec.Struct, frozen=True):
    """One start of a process.

    Attributes:
        due_ms: The boot-clock time at which it starts, or started, its work.
        ends: The number of consecutive early exits before this start.
        words: The previous exit status as logged by supervisord, or empty if unknown.
        settings: A checksum of each settings section that the process loaded.
        delayed: Whether the process waits for `due_ms`. If not, a reader whose clock reading is
            older than this record must not take the difference for a backoff.
    """

    due_ms: int
    ends: int = 0
    words: str = ""
    settings: dict[str, str] = {}
    delayed: bool = False

    def wait_ms(self, now_ms: Millis) -> int:
        """Return the remaining backoff time."""
        return min(max(0, self.due_ms - now_ms), WAIT_MS_MAX) if self.delayed else 0

    def count_consecutive_early_exits(self, now_ms: Millis) -> int:
        """Return the number of consecutive early exits, or 0 after a minute of running."""
        return self.ends if now_ms - self.due_ms < STABLE_AFTER_MS else 0


class ProcessStartHistory(msgspec.Struct, frozen=True):
    """The latest start of each program, stored as files in the run directory under `home`."""

    home: Path

    def load(self, name: str) -> ProcessStartRecord | None:
        """Return the latest start of a program, or None if it is unknown."""
        try:
            return msgspec.json.decode(
                _read_nofollow(self._get_start_record_path(name)), type=ProcessStartRecord
            )
        except OSError, msgspec.MsgspecError, UnicodeDecodeError:
            return None

    def save_last_start(self, name: str, start: ProcessStartRecord) -> None:
        """Save a start record without fsync. Losing it only resets the backoff."""
        path = self._get_start_record_path(name)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temp_path = path.with_suffix(f".{os.urandom(4).hex()}")
        try:
            _create_nofollow(temp_path, msgspec.json.encode(start), target=path)
            temp_path.replace(path)
        except OSError:
            with contextlib.suppress(OSError):
                temp_path.unlink()
            raise

    def reset_backoff(self, name: str) -> None:
        """Reset a program's backoff, because an operator is restarting it."""
        start = self.load(name)
        if start is not None and start.ends:
            with contextlib.suppress(OSError):  # a full disk must not prevent the restart
                self.save_last_start(
                    name, msgspec.structs.replace(start, due_ms=int(boottime_ms()), ends=0)
                )

    def reset_all_backoffs(self) -> None:
        for path in (self.home / "run" / DIRECTORY).glob("*"):
            with contextlib.suppress(OSError):  # another user may have put a non-file here
                path.unlink()

    def _get_start_record_path(self, name: str) -> Path:
        return self.home / "run" / DIRECTORY / f"{name}.json"


def _read_nofollow(path: Path) -> bytes:
    """Read a file without following symlinks, since any of the node's users could replace it."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        return os.read(descriptor, BYTES_MAX)
    finally:
        os.close(descriptor)


def _create_nofollow(temp_path: Path, content: bytes, target: Path) -> None:
    """Create `temp_path` without following symlinks. Under root, give it the owner of `target`."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with os.fdopen(os.open(temp_path, flags, FILE_MODE), "wb") as file:
        file.write(content)
        if is_group_shared_directory(temp_path.parent):
            os.fchmod(file.fileno(), SHARED_FILE_MODE)
        if os.geteuid() == 0 and os.path.lexists(target):
            owner = target.lstat()
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)


def compute_next_start_backoff(
    previous: ProcessStartRecord | None, last_exit: ProcessExit | None, now_ms: Millis
) -> ProcessStartRecord:
    """Compute a process's restart backoff from its previous start and its last exit, if known."""
    exit_status = last_exit.words if last_exit else ""
    no_history = previous is None or previous.due_ms > now_ms + WAIT_MS_MAX  # from an earlier boot
    if previous is None or no_history or now_ms - previous.due_ms >= STABLE_AFTER_MS:
        return ProcessStartRecord(now_ms, 0, exit_status)
    if last_exit is not None and last_exit.was_asked:
        return ProcessStartRecord(now_ms, 0, exit_status)
    if now_ms < previous.due_ms:
        # It exited during its backoff, which continues.
        return ProcessStartRecord(previous.due_ms, previous.ends, previous.words, delayed=True)
    if last_exit is None or last_exit.was_killed:
        return ProcessStartRecord(now_ms, previous.ends, exit_status)
    early_exits = previous.ends + 1
    excess_exits = early_exits - EXITS_BEFORE_BACKOFF
    wait_ms = (
        0 if excess_exits <= 0 else compute_backoff_ms(excess_exits - 1, WAIT_MS_MIN, WAIT_MS_MAX)
    )
    return ProcessStartRecord(now_ms + wait_ms, early_exits, exit_status, delayed=wait_ms > 0)


def wait_for_restart_backoff(home: Path) -> None:
    """Sleep if this process is in a restart loop. This applies only under supervisord.

    If the start record cannot be saved, the process starts without delay.
    """
    name = _get_supervisord_process_name()
    if not name:
        return
    starts = ProcessStartHistory(home)
    last_exit = read_last_exit_of_each_process(home / "log" / "supervisord.log").get(name)
    start = compute_next_start_backoff(starts.load(name), last_exit, boottime_ms())
    try:
        starts.save_last_start(name, start)
    except OSError:
        return
    while remaining_ms := start.wait_ms(boottime_ms()):
        select.poll().poll(remaining_ms)


def record_loaded_settings_checksums(home: Path, settings: Settings) -> None:
    """Record the loaded settings for `certmesh reload`. This applies only under supervisord."""
    name = _get_supervisord_process_name()
    start = ProcessStartHistory(home).load(name) if name else None
    if start is not None:
        with contextlib.suppress(OSError):
            updated = msgspec.structs.replace(
                start, settings=compute_settings_section_checksums(settings)
            )
            ProcessStartHistory(home).save_last_start(name, updated)


def compute_settings_section_checksums(settings: Settings) -> dict[str, str]:
    """Return a checksum of each settings section, for change detection only."""
    sections = msgspec.structs.asdict(settings)
    # These keys count separately, so that changing them restarts only the programs that read them.
    listeners = (*shared.LISTENERS, "listen.check")
    cleared = {key.removeprefix("listen."): "" for key in listeners}
    sections["listen"] = msgspec.structs.replace(settings.listen, **cleared)
    sections |= {key: shared.get_value(settings, key) for key in listeners}
    sections["renewal"] = msgspec.structs.replace(settings.renewal, probe=())
    sections["renewal.probe"] = settings.renewal.probe
    sections["check"] = settings.check.sites
    sections["check.contact"] = settings.check.contact
    sections["backup"] = msgspec.structs.replace(settings.backup, directory="")
    sections["backup.directory"] = settings.backup.directory
    checksums = {}
    for name, section in sections.items():
        content = msgspec.json.encode(section, enc_hook=str)
        # Avoid hashlib: it loads OpenSSL, which costs megabytes in processes that do not need it.
        checksums[name] = f"{len(content)}-{zlib.crc32(content):08x}"
    return checksums


def _get_supervisord_process_name() -> str:
    name = os.environ.get("SUPERVISOR_PROCESS_NAME", "")
    return "" if "/" in name else name

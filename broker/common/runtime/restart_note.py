"""A note that tells a stopping broker that it will be started again, so that it keeps its role.

systemd and supervisord send the same signal for a restart as for a shutdown. A note that outlived
its restart would suppress the next handover, so it counts once, briefly, and in this boot only.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from broker.common.clock import boottime_ms
from broker.common.runtime.boot_id import boot_id
from broker.common.runtime.files import replace_file_without_fsync
from broker.common.runtime.paths import Paths

LIFETIME_MS = 180_000
SIZE_MAX_BYTES = 128


def write(paths: Paths) -> None:
    """Leave the note if possible. A full disk must not prevent the restart itself."""
    with suppress(OSError):
        replace_file_without_fsync(paths.restart_note, f"{boot_id()} {boottime_ms()}\n".encode())


def take(paths: Paths) -> bool:
    """Remove the note, and return whether there was a current one."""
    try:
        with paths.restart_note.open(encoding="ascii") as file:
            paths.restart_note.unlink()
            boot, written_ms = file.read(SIZE_MAX_BYTES).split()
        return boot == boot_id() and 0 <= boottime_ms() - int(written_ms) <= LIFETIME_MS
    except OSError, ValueError:
        return False


def discard(paths: Paths) -> None:
    """Remove a note that no broker took, because it was down or ran an older release."""
    with suppress(OSError):
        paths.restart_note.unlink()


@contextmanager
def posted(paths: Paths) -> Iterator[None]:
    """Keep the note in place for a block that stops the broker and waits for it to exit."""
    write(paths)
    try:
        yield
    finally:
        discard(paths)

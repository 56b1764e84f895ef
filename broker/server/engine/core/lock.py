"""Allow only one broker per data directory, by taking a flock before anything is opened or bound.

Without the lock, ZeroMQ would silently let a second broker take over an ipc address.
"""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from broker.common.errors import ConflictError, StorageError
from broker.common.sentences import Command


@contextmanager
def hold_broker_lock(path: Path) -> Iterator[None]:
    """Hold the broker lock for the duration of the context.

    Raises:
        ConflictError: Another process holds the lock. The detail includes its PID.
        StorageError: The disk is not writable, or another user owns the file.
    """
    descriptor = _open_lock_file(path)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode(errors="replace").strip() or "unknown"
            raise ConflictError(
                f"another broker (pid {holder}) holds the lock {path}",
                hint=t"stop it with: {Command('certmesh down')}",
            ) from None
        with contextlib.suppress(OSError):
            # The PID is only for the error message above. A full disk must not prevent startup.
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        yield
    finally:
        os.close(descriptor)


def _open_lock_file(path: Path) -> int:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise StorageError(
            f"cannot open {path}: {error.strerror}",
            hint=f"make {path.parent} writable for this user",
        ) from error

"""`flock` locks between the processes of a node, held for the length of a block.

With `blocking=False`, the block runs at once and receives whether it holds the lock.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from broker.common.runtime.files import FILE_MODE


def lock_directory(path: Path, *, blocking: bool = True) -> AbstractContextManager[bool]:
    """Lock a directory. This also protects files in it that are replaced by renaming."""
    return _lock(path, os.O_RDONLY | os.O_DIRECTORY, fcntl.LOCK_EX, blocking=blocking)


def lock_file(
    path: Path, *, blocking: bool = True, shared: bool = False
) -> AbstractContextManager[bool]:
    """Lock a file, which is created if necessary and must not be a symbolic link."""
    kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    return _lock(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, kind, blocking=blocking)


@contextmanager
def _lock(path: Path, flags: int, kind: int, *, blocking: bool) -> Iterator[bool]:
    descriptor = os.open(path, flags | os.O_CLOEXEC, FILE_MODE)
    try:
        try:
            fcntl.flock(descriptor, kind if blocking else kind | fcntl.LOCK_NB)
        except BlockingIOError:
            acquired = False
        else:
            acquired = True
        yield acquired
    finally:
        os.close(descriptor)

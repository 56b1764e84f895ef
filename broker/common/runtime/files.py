"""Atomic, durable file writes and private directories.

A rename alone does not survive a power failure: without an fsync of the directory, the last file
was lost in 8 of 12 trials.

Everything created here is private to its owner, with one exception. A directory with both the
setgid and the sticky bit is shared, and its group may read files created in it. `certmesh up`
creates such directories when `[users]` runs processes as different users.
"""

import contextlib
import errno
import os
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from broker.common.errors import SettingsError
from broker.common.runtime.unsafe_dirs import reject_path_other_users_could_create

DIRECTORY_MODE = 0o700
FILE_MODE = 0o600
SHARED_DIRECTORY_MODE = 0o3750
SHARED_FILE_MODE = 0o640
_SHARED_BITS = stat.S_ISGID | stat.S_ISVTX
_CHMOD_UNSUPPORTED_ERRNOS = frozenset({errno.EPERM, errno.EACCES, errno.ENOSYS, errno.EOPNOTSUPP})
"""Errors from chmod on file systems without Unix permissions, including FUSE and network ones."""
_match_temp_name = re.compile(r"\..+\.([0-9a-f]{1,7})\.[0-9a-f]{8}").fullmatch
"""Matches a temporary file name: the target's name, the writer's PID in hex, a random suffix."""


def write_atomic(path: Path, content: bytes, mode: int = FILE_MODE) -> None:
    """Atomically replace `path` with `content`. The file is durable on return."""
    with _atomic_replace(path) as temp_path:
        create_and_fsync_file(temp_path, content, mode)
    fsync_directory(path.parent)


def replace_file_without_fsync(path: Path, content: bytes) -> None:
    """Atomically replace `path` with `content`, without fsync.

    A power failure in the next few seconds may leave the old file or an empty one.
    """
    with _atomic_replace(path) as temp_path:
        _create_file(temp_path, content, FILE_MODE).close()


def create_and_fsync_file(path: Path, content: bytes, mode: int = FILE_MODE) -> None:
    """Create `path` with `content` and fsync it. The caller must fsync the directory.

    Raises:
        FileExistsError: The path already exists, even as a symlink.
    """
    with _create_file(path, content, mode) as file:
        os.fsync(file.fileno())


def create_empty_file(path: Path) -> None:
    """Create a new file that only its owner can read, before a library opens it by name."""
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, FILE_MODE))


def create_and_fsync_files(directory: Path, files: Iterable[tuple[str, bytes]]) -> None:
    """Create several files in `directory`. They and their names are durable on return.

    Writeback starts for all files before the first fsync, which takes a quarter of the time of
    syncing them one by one.

    Raises:
        FileExistsError: A path already exists, even as a symlink.
    """
    with contextlib.ExitStack() as stack:
        written = [
            stack.enter_context(_create_file(directory / name, content, FILE_MODE))
            for name, content in files
        ]
        for file in written:
            # On Linux, POSIX_FADV_DONTNEED starts writeback immediately.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for file in written:
            os.fsync(file.fileno())
    fsync_directory(directory)


def remove_stale_temp_files(directory: Path) -> None:
    """Remove temporary files in `directory` whose writer is no longer running."""
    with os.scandir(directory) as entries:
        temp_files = [
            (Path(entry), match[1]) for entry in entries if (match := _match_temp_name(entry.name))
        ]
    for path, pid_hex in temp_files:
        if not _is_process_running(int(pid_hex, 16)):
            with contextlib.suppress(OSError):
                path.unlink()


@contextlib.contextmanager
def _atomic_replace(path: Path) -> Iterator[Path]:
    """Yield a temporary path to write to, and rename it to `path` on success."""
    remove_stale_temp_files(path.parent)
    temp_path = path.with_name(f".{path.name}.{os.getpid():x}.{os.urandom(4).hex()}")
    try:
        yield temp_path
        temp_path.replace(path)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            temp_path.unlink()
        raise


def _is_process_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        return True
    return True


def _create_file(path: Path, content: bytes, mode: int) -> BinaryIO:
    """Create `path`, write `content` without syncing, and return the open file."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
    if is_group_shared_directory(path.parent):
        mode |= SHARED_FILE_MODE
    file = os.fdopen(os.open(path, flags, mode), "wb", buffering=0)
    try:
        chmod_if_supported(file.fileno(), mode)  # the umask may have cleared some bits
        remaining = memoryview(content)
        while remaining:
            remaining = remaining[file.write(remaining) :]
    except BaseException:
        file.close()
        raise
    return file


def chmod_if_supported(descriptor: int, mode: int) -> None:
    """Set the mode of a new file, unless its file system does not support permissions.

    Recovery kits and backups are often written to FAT-formatted USB drives, which reject chmod.
    """
    try:
        os.fchmod(descriptor, mode)
    except OSError as error:
        if error.errno not in _CHMOD_UNSUPPORTED_ERRNOS:
            raise


def ensure_private_directory(path: Path) -> Path:
    """Create `path` and its parents if needed, restrict it to its owner, and return it.

    A shared directory keeps its mode, and its new subdirectories are shared too.

    Raises:
        PermissionError: The directory belongs to another user.
        SettingsError: Another user could have created the directory or a symlink in its path, or
            the file system does not support permissions.
    """
    reject_path_other_users_could_create(path)
    path.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
    if is_group_shared_directory(path):
        return path
    try:
        path.chmod(
            SHARED_DIRECTORY_MODE if is_group_shared_directory(path.parent) else DIRECTORY_MODE
        )
    except OSError as error:
        if error.errno not in _CHMOD_UNSUPPORTED_ERRNOS or path.stat().st_uid != os.geteuid():
            raise
        raise SettingsError(
            f"the file system of {path} does not support Unix permissions (FAT, exFAT or a "
            "network share), so private keys would be readable by all users",
            hint="choose a directory on a local file system such as ext4",
        ) from None
    return path


def is_group_shared_directory(directory: Path) -> bool:
    """Return whether a directory is marked as shared with its group (setgid and sticky)."""
    try:
        return stat.S_IMODE(directory.stat().st_mode) & _SHARED_BITS == _SHARED_BITS
    except OSError:
        return False


def write_atomic_keep_group_read(path: Path, content: bytes) -> None:
    """Like `write_atomic`, but preserve the group read permission of an existing file.

    Use this for non-secret files that processes of other users read, such as settings and
    membership.
    """
    mode = FILE_MODE
    with contextlib.suppress(OSError):
        status = path.stat()
        mode |= status.st_mode & stat.S_IRGRP
    write_atomic(path, content, mode)


def fsync_path(path: Path) -> None:
    """Make a file that another library wrote, or a directory, durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def fsync_directory(path: Path) -> None:
    """Make the entries of a directory durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

"""Reject paths that another user could have created in a world-writable directory.

In a directory such as /tmp, any user can create a name first. That user then controls the directory
whatever its mode, or can make it a symlink. Every path component inside a world-writable directory
must therefore be owned by root or by the current user.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from broker.common.errors import SettingsError
from broker.common.runtime.paths import Paths
from broker.wire.reasons import Reason

ROOT_UID = 0
SYMLINKS_MAX = 40
UNTRUSTED_BYTES_MAX = 1 << 20


def reject_path_other_users_could_create(path: Path) -> None:
    """Raise `SettingsError` if another user could have created any component of `path`."""
    absolute = Path(os.path.abspath(path))  # noqa: PTH100 (symlinks must not be resolved)
    for part in (*reversed(absolute.parents), absolute):
        try:
            status = part.lstat()
            parent_status = part.parent.stat()
        except OSError:  # missing or inaccessible: opening the path reports that
            return
        trusted = status.st_uid in (ROOT_UID, os.geteuid())
        if parent_status.st_mode & stat.S_IWOTH and not trusted:
            kind = "link" if stat.S_ISLNK(status.st_mode) else "directory"
            raise SettingsError(
                f"{part} is a {kind} owned by uid {status.st_uid} in a world-writable directory",
                hint=f"choose another path, or check who created it (ls -ld {part}) and remove it",
                reason=Reason.FILE_UNSAFE_DIRECTORY,
            )


def reject_dirs_other_users_could_create(paths: Paths) -> None:
    """Apply `reject_path_other_users_could_create` to each of a node's directories."""
    for directory in (paths.home, paths.log, paths.run, paths.data):
        reject_path_other_users_could_create(directory)


def open_directory_safely(path: Path) -> int:
    """Open a directory for use as `dir_fd`, following only symlinks that no other user controls.

    A symlink is followed only if root or the current user owns both it and its directory.

    Raises:
        PermissionError: The path has a symlink that another user could have placed there.
        OSError: The directory cannot be opened.
    """
    with _walk(path, follows_other_users=False) as (_, descriptor):
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=descriptor)


class ForeignLinkError(PermissionError):
    """A user may have linked a path to a file that is someone else's.

    Attributes:
        file: Where the path leads.
        linkers: The users who control a symlink on the way. None of them, for a hard link.
    """

    def __init__(self, file: Path, linkers: set[int]) -> None:
        super().__init__("another user's link leads to a file that is not that user's")
        self.file = file
        self.linkers = linkers


def read_file_through_symlinks(path: Path, size_bytes: int) -> bytes:
    """Read the start of a regular file. Another user's links may lead only to that user's files.

    A file in the user's own directory counts as such, because the user could rename it to `path`.

    Raises:
        ForeignLinkError: A user may have linked the path to a file that is someone else's.
        OSError: The file cannot be read.
    """
    with _walk(path, follows_other_users=True) as (steps, descriptor):
        file = steps[-1]
        linkers = _list_linkers(steps)
        if file.may_be_foreign_hard_link:
            raise ForeignLinkError(_get_path(descriptor), set())
        if not (linkers <= {file.status.st_uid} or linkers <= {file.directory.st_uid}):
            raise ForeignLinkError(_get_path(descriptor), linkers)
        if not stat.S_ISREG(file.status.st_mode):
            raise OSError("it is not a regular file")
        with Path(f"/proc/self/fd/{descriptor}").open("rb") as opened:
            return opened.read(size_bytes)


def check_links_for_next_file(path: Path) -> None:
    """Raise `ForeignLinkError` if the path would be refused once root has replaced its file.

    Only root can add files to a directory of its own that others cannot write to.
    """
    with _walk(path, follows_other_users=True) as (steps, descriptor):
        directory = steps[-1].directory
        is_shared = bool(directory.st_mode & (stat.S_IWGRP | stat.S_IWOTH))
        linkers = _list_linkers(steps)
        if linkers and directory.st_uid == ROOT_UID and not is_shared:
            raise ForeignLinkError(_get_path(descriptor), linkers)


def _list_linkers(steps: list[_Step]) -> set[int]:
    return {uid for step in steps if step.is_symlink for uid in step.other_users}


def _get_path(descriptor: int) -> Path:
    return Path(f"/proc/self/fd/{descriptor}").readlink()


class _Step(NamedTuple):
    """One component of a path, and the directory that has it."""

    status: os.stat_result
    directory: os.stat_result

    @property
    def is_symlink(self) -> bool:
        return stat.S_ISLNK(self.status.st_mode)

    @property
    def other_users(self) -> set[int]:
        """Who owns it or its directory, besides root and the current user."""
        return {self.status.st_uid, self.directory.st_uid} - {ROOT_UID, os.geteuid()}

    @property
    def may_be_foreign_hard_link(self) -> bool:
        is_shared = bool(self.directory.st_mode & (stat.S_IWGRP | stat.S_IWOTH))
        has_other_writers = is_shared or bool(self.other_users - {self.status.st_uid})
        return has_other_writers and stat.S_ISREG(self.status.st_mode) and self.status.st_nlink > 1


@contextlib.contextmanager
def _walk(path: Path, *, follows_other_users: bool) -> Iterator[tuple[list[_Step], int]]:
    """Resolve a path without opening anything for I/O. Yield its steps, and an `O_PATH` descriptor.

    Each component is opened relative to the previous one, so none can be swapped after its check.
    """
    remaining = list(path.absolute().parts)
    steps = list[_Step]()
    descriptors = [os.open("/", os.O_PATH)]
    try:
        while remaining:
            name = remaining.pop(0)
            parent = descriptors[-1]
            descriptors.append(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent))
            steps.append(_Step(os.fstat(descriptors[-1]), os.fstat(parent)))
            if not steps[-1].is_symlink:
                continue
            if steps[-1].other_users and not follows_other_users:
                message = f"{name!r} in {path} is a symlink that another user controls"
                raise PermissionError(f"{message}; use the directory's real path")
            if sum(step.is_symlink for step in steps) > SYMLINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            remaining[:0] = Path(os.readlink("", dir_fd=descriptors[-1])).parts
            os.close(descriptors.pop())
        yield steps, descriptors[-1]
    except (FileNotFoundError, NotADirectoryError) as error:
        error.filename = str(path)
        raise
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def read_file_in_untrusted_directory(directory: Path, name: str) -> bytes:
    """Read the start of a file, or return b"" if it is missing or is not a regular file.

    Raises the errors of `open_directory_safely`.
    """
    directory_fd = open_directory_safely(directory)
    try:
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        with os.fdopen(os.open(name, flags, dir_fd=directory_fd), "rb") as file:
            is_regular = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
            return file.read(UNTRUSTED_BYTES_MAX) if is_regular else b""
    except OSError:
        return b""
    finally:
        os.close(directory_fd)

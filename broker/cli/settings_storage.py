"""Write certmesh.toml without undoing how the user mounted, linked or shared it."""

import errno
import os
import stat
from pathlib import Path

from broker.common import path_checks
from broker.common.errors import SettingsError
from broker.common.runtime.files import write_atomic, write_atomic_keep_group_read
from broker.common.sentences import Command, Sentence

_CANNOT_REPLACE = frozenset({errno.EBUSY, errno.EACCES, errno.EPERM, errno.EROFS})
"""The file is a mount point, or its directory is not writable."""


def write_settings_file(file: Path, content: bytes) -> None:
    """Replace the file's content: atomically if possible, else in place.

    Raises:
        SettingsError: The file cannot be written. It is unchanged.
    """
    target = Path(os.path.realpath(file)) if path_checks.is_symlink(file) else file
    try:
        if not path_checks.exists(target):
            write_atomic(file, content)
            return
        status = target.stat()
        if file.lstat().st_uid not in {0, os.geteuid(), status.st_uid}:
            raise SettingsError(
                f"refusing to write {target} through {file}, a link that another user created",
                hint=f"check the link, then edit {target} directly",
            )
        is_foreign = (status.st_uid, status.st_gid) != (os.geteuid(), os.getegid())
        if status.st_nlink > 1 or (target != file and is_foreign):
            _overwrite_in_place(target, content)  # a new file would lose the links or the owner
            return
        try:
            if target == file:
                write_atomic_keep_group_read(file, content)
            else:
                write_atomic(target, content, stat.S_IMODE(status.st_mode))
        except OSError as error:
            if error.errno not in _CANNOT_REPLACE:
                raise
            _overwrite_in_place(target, content)
    except OSError as error:
        hint = (
            Sentence(
                t"mount it read-write, or edit the original and run {Command('certmesh reload')}"
            )
            if error.errno == errno.EROFS
            else f"check the free space and permissions of {target}"
        )
        raise SettingsError(f"cannot write {target}: {error.strerror}", hint=hint) from None


def _overwrite_in_place(file: Path, content: bytes) -> None:
    """Overwrite a file such that it is valid TOML after each step, even if the disk is full."""
    with file.open("r+b") as opened:
        size = opened.seek(0, os.SEEK_END)
        opened.write(b"\n" * (len(content) - size))
        opened.flush()
        opened.seek(0)
        opened.write(content.ljust(size, b"\n"))
        opened.truncate(len(content))
        os.fsync(opened.fileno())

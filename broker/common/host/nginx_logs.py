"""Let `nginx -T` run on a read-only file system, although it opens every log for writing."""

import ctypes
import os
import stat
from contextlib import suppress
from pathlib import Path

_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_SLAVE = 0x80000


def hide(master_pid: int) -> None:
    """Replace the logs of a running nginx with /dev/null, for this process and its children.

    Call this as root, before any thread starts.

    Raises:
        OSError: The process cannot get mounts of its own.
    """
    os.unshare(os.CLONE_NEWNS)
    _mount("none", "/", _MS_REC | _MS_SLAVE)
    for link in Path(f"/proc/{master_pid}/fd").iterdir():
        with suppress(OSError):  # it has been closed, or deleted
            is_writable = link.lstat().st_mode & stat.S_IWUSR
            if is_writable and stat.S_ISREG(link.stat().st_mode):
                _mount(os.devnull, str(link.readlink()), _MS_BIND)


def _mount(source: str, target: str, flags: int) -> None:
    mount = ctypes.CDLL(None, use_errno=True).mount
    if mount(os.fsencode(source), os.fsencode(target), None, ctypes.c_ulong(flags), None):
        raise OSError(ctypes.get_errno(), f"cannot mount {target}")

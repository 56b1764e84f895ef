"""Let a node that is not root see when the files in a private `sshd_config.d` change.

Red Hat gives that directory mode 0700. An edit in place changes only the file's own times, so the
node needs to search the directory. A POSIX ACL allows that to its user alone, and does not let it
list the directory. An ACL that someone else has set is never changed.
"""

import errno
import os
import stat
import struct
from pathlib import Path

from broker.common import path_checks

_ATTRIBUTE = "system.posix_acl_access"
_VERSION = 2
_NO_ID = 0xFFFFFFFF
_USER_OBJ = 0x01
_USER = 0x02
_GROUP_OBJ = 0x04
_MASK = 0x10
_OTHER = 0x20
_SEARCH = 1
_ALL = 7
_PRIVATE_MODE = 0o700


def is_needed(directory: Path, uid: int) -> bool:
    """Return whether the directory is closed to this user, and `grant` can open it."""
    if not uid or not path_checks.is_dir(directory):
        return False
    # A package update restores the mode, which masks our entry but does not remove it.
    is_private = stat.S_IMODE(directory.stat().st_mode) == _PRIVATE_MODE
    return is_private and _read(directory) in {b"", _encode(uid, mask=0)}


def grant(directory: Path, uid: int) -> None:
    os.setxattr(directory, _ATTRIBUTE, _encode(uid, mask=_SEARCH))


def withdraw(directory: Path, uid: int) -> None:
    """Undo `grant`, unless the ACL has been changed since."""
    if _read(directory) in {_encode(uid, mask=0), _encode(uid, mask=_SEARCH)}:
        directory.chmod(_PRIVATE_MODE)
        os.removexattr(directory, _ATTRIBUTE)


def _read(directory: Path) -> bytes | None:
    """Return the directory's ACL, b"" if it has none, or None if it cannot have one."""
    try:
        return os.getxattr(directory, _ATTRIBUTE)
    except OSError as error:
        return b"" if error.errno == errno.ENODATA else None


def _encode(uid: int, mask: int) -> bytes:
    """Encode the ACL in the format of linux/posix_acl_xattr.h."""
    entries = (
        (_USER_OBJ, _ALL, _NO_ID),
        (_USER, _SEARCH, uid),
        (_GROUP_OBJ, 0, _NO_ID),
        (_MASK, mask, _NO_ID),
        (_OTHER, 0, _NO_ID),
    )
    return struct.pack("<I", _VERSION) + b"".join(struct.pack("<HHI", *e) for e in entries)

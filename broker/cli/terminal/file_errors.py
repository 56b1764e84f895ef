"""Explain file system errors that the operator can fix, wherever a command meets them."""

import errno
import os
from pathlib import Path
from shlex import quote

from broker.errors import StorageError


def to_user_error(error: OSError) -> StorageError | None:
    """Return an error with the cause and a remedy, or None if this one points to a bug."""
    named = isinstance(error.filename, str | os.PathLike)
    path = Path(error.filename).absolute() if named else None
    where = f" of {path}" if path else ""
    if error.errno == errno.EROFS:
        return StorageError(
            f"the file system{where} is read-only",
            hint="mount it read-write; if it was writable before, look for disk errors with dmesg",
        )
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return StorageError(f"the file system{where} is full", hint="free some space and retry")
    if isinstance(error, PermissionError) and path is not None:
        return _explain_permission_error(path)
    return None


def _explain_permission_error(path: Path) -> StorageError | None:
    # os.path.exists, unlike Path.exists, returns False for a path that cannot be examined.
    existing = next(part for part in (path, *path.parents) if os.path.exists(part))  # noqa: PTH110
    owner, uid = existing.stat().st_uid, os.geteuid()
    if uid == 0:
        return None
    if owner == uid:
        return StorageError(
            f"the permissions of {existing} deny access to its owner",
            hint=f"chmod u+rwX {quote(str(existing))}",
        )
    remedy = (
        f"if that path is meant for this node, run as root: chown {uid} {quote(str(existing))}; "
        f"otherwise run certmesh as uid {owner}"
    )
    if existing.is_dir() and os.access(existing, os.W_OK):  # a volume shared through its group
        remedy = f"use a new directory inside it: --home {quote(str(existing / 'node'))}"
    return StorageError(
        f"permission denied: {existing} belongs to uid {owner}, and certmesh runs as uid {uid}",
        hint=remedy,
    )

"""Explain file system errors that the operator can fix, wherever a command meets them."""

import errno
import os
import pwd
from pathlib import Path
from shlex import quote

from broker.common import path_checks
from broker.common.display import hints
from broker.common.errors import StorageError

SYSTEM_HOME = Path(hints.SYSTEM_HOME)
UID_MAP = Path("/proc/self/uid_map")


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
    # os.path.exists, unlike path_checks.exists, returns False for a path that cannot be examined.
    existing = next(part for part in (path, *path.parents) if os.path.exists(part))  # noqa: PTH110
    owner = existing.stat().st_uid
    uid = os.geteuid()
    if uid == 0:
        return None
    if owner == uid:
        return StorageError(
            f"the permissions of {existing} deny access to its owner",
            hint=f"chmod u+rwX {quote(str(existing))}",
        )
    home = _find_node_home(path)
    chown = f"chown -R {uid} {quote(f'{home}/')}" if home else f"chown {uid} {quote(str(existing))}"
    is_hidden = _is_unmapped(owner)
    name = "another user" if is_hidden else f"uid {owner}"
    user = "its owner" if is_hidden else name
    remedy = (
        f"if that path is meant for this node, run as root: {chown}; "
        f"otherwise run certmesh as {user}"
    )
    is_shared_volume = path_checks.is_dir(existing) and os.access(existing, os.W_OK)
    if path.is_relative_to(SYSTEM_HOME) and not _may_own_system_home(uid):
        remedy = "repeat the command with sudo"  # a chown would lock the service out
    elif is_shared_volume:
        remedy = f"use a new directory inside it: --home {quote(str(existing / 'node'))}"
    return StorageError(
        f"permission denied: {existing} belongs to {name}, and certmesh runs as uid {uid}",
        hint=remedy,
    )


def _may_own_system_home(uid: int) -> bool:
    """Return whether `uid` owns the system-wide node's directory, or is its service's account."""
    try:
        return SYSTEM_HOME.stat().st_uid == uid or Path(pwd.getpwuid(uid).pw_dir) == SYSTEM_HOME
    except KeyError, OSError:
        return False


def _find_node_home(path: Path) -> Path | None:
    """Return the node's directory that `path` is in. Any other must not be changed recursively."""
    for directory in path.parents:
        settings = directory / "certmesh.toml"  # importing `Paths` would slow down `--help`
        # A private directory hides its settings file, which is the first that a command reads.
        if os.path.exists(directory if path == settings else settings):  # noqa: PTH110 (see above)
            return directory
    return None


def _is_unmapped(uid: int) -> bool:
    """Return whether `uid` stands in for an owner that a user namespace hides, as in the unit."""
    try:
        ranges = [map(int, line.split()) for line in UID_MAP.read_text("ascii").splitlines()]
    except OSError:
        return False
    return not any(first <= uid < first + count for first, _, count in ranges)

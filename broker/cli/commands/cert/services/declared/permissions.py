"""Open a sites file, unless the node could have changed it. Root does what the file says."""

import os
import pwd
import shlex
import stat
from contextlib import suppress
from pathlib import Path

from msgspec.structs import astuple

from broker.cli import user_files
from broker.cli.context import CLIContext
from broker.cli.node.privileges import ROOT, get_directory_owner, run_as_root_if_started_as_root
from broker.cli.user_files import OSUser
from broker.common import path_checks
from broker.common.errors import FileRejectedError

BYTES_MAX = 256 << 10


def list_node_users(ctx: CLIContext) -> dict[str, OSUser]:
    """Return the accounts other than root under which the node's processes run."""
    users = {}
    names = set(astuple(ctx.settings.users))
    if owner := get_directory_owner(ctx.home):
        names.add(owner.name)
        users[owner.name or str(owner.uid)] = OSUser(owner.uid, owner.gid, (owner.gid,))
    for name in sorted(names):
        with suppress(KeyError):
            account = pwd.getpwnam(name)
            groups = os.getgrouplist(name, account.pw_gid)
            users[name] = OSUser(account.pw_uid, account.pw_gid, tuple(groups))
    return {name: user for name, user in users.items() if user.uid != ROOT}


def read_bytes(path: Path, node_users: dict[str, OSUser]) -> bytes:
    """Read a file once.

    Raises:
        FileRejectedError: It is unreadable or too large, or one of these users can change it.
    """
    try:
        with run_as_root_if_started_as_root() as is_root:
            steps = list(path_checks.walk(path.absolute()))
            for name, user in node_users.items() if is_root else ():
                if changeable := _find_changeable(steps, user):
                    raise _build_changeable_error(path, changeable, name)
            if not stat.S_ISREG(path.stat().st_mode):
                raise FileRejectedError(
                    f"{path} is not a regular file", hint="give the path of a TOML file"
                )
        with user_files.open_file_as_invoking_user(path) as file:
            content = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise FileRejectedError(
            f"cannot read {path}: {error.strerror}", hint="give the path of a TOML file"
        ) from None
    if len(content) > BYTES_MAX:
        raise FileRejectedError(
            f"{path} has more than {BYTES_MAX >> 10} KiB", hint="give the path of a sites file"
        )
    return content


def _find_changeable(steps: list[tuple[Path, os.stat_result]], user: OSUser) -> Path | None:
    """Ask the kernel, which knows about groups and ACLs.

    In a sticky directory such as /tmp, only its owner can replace an entry.
    """
    with user_files.switch_to_user(user):
        for path, status in steps:
            is_sticky = stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX
            if status.st_uid == user.uid:
                return path
            if is_sticky or stat.S_ISLNK(status.st_mode):
                continue
            if os.access(path, os.W_OK, effective_ids=True):
                return path
    return None


def _build_changeable_error(path: Path, changeable: Path, user: str) -> FileRejectedError:
    part = "it" if changeable == path.absolute() else str(changeable)
    copy = shlex.quote(f"/etc/{path.name}")
    install = f"sudo install -m 644 {shlex.quote(str(path))} {copy}"
    return FileRejectedError(
        f"{path} is not safe for root to apply, because the node's user {user} can change {part}",
        hint=f"check what the file has; then take away that user's write access, or apply a copy "
        f"that only root can change: {install}",
    )

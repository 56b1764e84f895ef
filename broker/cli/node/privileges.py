"""Switch from root to the owner of the node's directory while a command runs.

Files that root created there would be unreadable to the node, and the directory's owner could use a
symlink to make root access any file on the host. Root remains the saved user ID so that the command
can switch back when it ends and while it calls systemd. Child processes lose the saved ID on
`exec`.
"""

import os
import pwd
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import broker
from broker.common.errors import SettingsError

ROOT = 0
ACCOUNT = "certmesh"
_USER_VARIABLES = ("HOME", "USER", "LOGNAME")


@dataclass(frozen=True, slots=True)
class DirectoryOwner:
    """The owner of a directory. `name` is empty if the UID has no account, as in a container."""

    uid: int
    gid: int
    name: str


def get_directory_owner(home: Path) -> DirectoryOwner | None:
    """Return the owner of a node's directory, or None if the directory cannot be accessed."""
    try:
        info = home.stat()
    except OSError:
        return None
    try:
        name = pwd.getpwuid(info.st_uid).pw_name
    except KeyError:
        name = ""
    return DirectoryOwner(info.st_uid, info.st_gid, name)


def recreate_home_of_service_account(home: Path) -> None:
    """Create the system service's directory if it is gone. Its unit could not use one of root's."""
    with suppress(KeyError, OSError):
        account = pwd.getpwnam(ACCOUNT)
        if os.geteuid() == ROOT and home == Path(account.pw_dir):
            home.mkdir(mode=0o700)
            os.chown(home, account.pw_uid, account.pw_gid, follow_symlinks=False)


@contextmanager
def switch_to_home_owner_temporarily(home: Path) -> Iterator[None]:
    """Run the block as the owner of `home` if the caller is root and the owner is not.

    Raises:
        SettingsError: The owner cannot run certmesh. The block is not executed.
    """
    owner = get_directory_owner(home) if os.geteuid() == ROOT else None
    if owner is None or owner.uid == ROOT:
        yield
        return
    groups = os.getgroups()
    saved_environ = {name: os.environ.get(name) for name in _USER_VARIABLES}
    _switch_user(owner, home)
    try:
        _check_installation_readable(owner, home)
        yield
    finally:
        os.setresuid(ROOT, ROOT, ROOT)
        os.setresgid(ROOT, ROOT, ROOT)
        os.setgroups(groups)
        for name, value in saved_environ.items():
            _set_environment_variable(name, value)


@contextmanager
def run_as_root_if_started_as_root() -> Iterator[bool]:
    """Run the block as root if the command started as root; yield whether it did."""
    real, effective, saved = os.getresuid()
    if saved != ROOT:
        yield False
        return
    os.setresuid(ROOT, ROOT, ROOT)
    try:
        yield True
    finally:
        os.setresuid(real, effective, saved)


def _switch_user(owner: DirectoryOwner, home: Path) -> None:
    """Switch to `owner`. Set the groups first, because that requires root."""
    groups = os.getgrouplist(owner.name, owner.gid) if owner.name else [owner.gid]
    os.setgroups(groups)
    os.setresgid(owner.gid, owner.gid, owner.gid)
    for name, value in zip(_USER_VARIABLES, (str(home), owner.name, owner.name), strict=True):
        _set_environment_variable(name, value or None)
    os.setresuid(owner.uid, owner.uid, ROOT)


def _set_environment_variable(name: str, value: str | None) -> None:
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def _check_installation_readable(owner: DirectoryOwner, home: Path) -> None:
    """Check that the owner can read Python and certmesh; otherwise a later import would fail."""
    for path in (Path(sys.executable), Path(broker.__file__)):
        if not os.access(path, os.R_OK, effective_ids=True):
            raise SettingsError(
                f"{home} belongs to {owner.name or owner.uid}, who cannot read {path}; nothing "
                "was changed",
                hint="install certmesh in a location that all users can read, such as /opt",
            )

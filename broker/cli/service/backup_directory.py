"""Let a node under the system unit write to a `backup.directory` outside its data directory.

Root acts only on a path from its own command line, never on one from the settings, which the node
can rewrite. The drop-in names the disk's mount point where there is one: for a directory below it,
systemd would add a mount that keeps the disk attached to the node after it has been unmounted.
"""

import os
import pwd
import shlex
import tempfile
from contextlib import suppress
from pathlib import Path

from broker.cli.context import CLIContext
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.node.system_tools import run_system_command
from broker.cli.service import control, sandbox
from broker.cli.service.install import build_set_unit_file_step
from broker.cli.service.unit import SystemdUnit
from broker.common import path_checks
from broker.common.errors import ForbiddenError, SettingsError
from broker.common.host import mounts
from broker.common.runtime.files import DIRECTORY_MODE
from broker.common.sentences import Command, Wording, with_sudo

SETTING = "backup.directory"
DROP_IN = "50-backup.conf"


def find_unit(home: Path) -> SystemdUnit | None:
    """Return the node's unit if it has a sandbox."""
    unit = control.find_installed_systemd_unit(home)
    return unit if unit is not None and unit.system else None


def resolve(home: Path, value: str) -> Path | None:
    """Return the directory that the setting names, or None if it is inside the node's own."""
    directory = Path(os.path.realpath(home / value))
    return None if directory.is_relative_to(os.path.realpath(home)) else directory


def check(unit: SystemdUnit, directory: Path) -> None:
    """Raise `SettingsError` if neither a new directory nor a drop-in would make backups work."""
    if not str(directory).isprintable() or not {'"', "\\"}.isdisjoint(str(directory)):
        raise SettingsError(
            f"{SETTING}: {str(directory)!r} cannot be used in a systemd unit",
            hint="choose a path without double quotes, backslashes and control characters",
        )
    if sandbox.is_hidden(directory) and not sandbox.is_relaxed(unit):
        raise SettingsError(
            f"{SETTING}: the sandbox of {unit.name} hides {directory} from the node",
            hint="choose a directory under /mnt, /media, /srv or /var",
        )
    if (point := mounts.find_unmounted(directory)) is not None:
        raise SettingsError(
            f"{SETTING}: no disk is mounted at {point}", hint=Command(f"sudo mount {_quote(point)}")
        )
    for parent in reversed(directory.parents):
        if not os.path.isdir(parent):  # noqa: PTH112 (pathlib raises if access is denied)
            raise SettingsError(
                f"{SETTING}: there is no directory {parent}",
                hint="mount its disk, or create that directory",
            )
        if not os.access(parent, os.X_OK):
            raise SettingsError(
                f"{SETTING}: the node's user may not enter {parent}",
                hint="choose a directory outside it, or run: "
                + Command(f"sudo setfacl -m u:{os.geteuid()}:x {_quote(parent)}"),
            )


def prepare(ctx: CLIContext, value: str, directory: Path) -> None:
    """Make sure that the node's user can write to the directory, or raise a `MeshError`."""
    with run_as_root_if_started_as_root() as is_root:
        if not is_root:
            raise ForbiddenError(
                f"only root can let the system service write to {directory}",
                hint=with_sudo(format_command(ctx, value)),
            )
    try:
        with suppress(PermissionError):
            directory.mkdir(mode=DIRECTORY_MODE, exist_ok=True)
        if not os.access(directory, os.W_OK | os.X_OK):
            _give_to_node(ctx.home / value, directory)
        tempfile.TemporaryFile(dir=directory).close()
    except OSError as error:
        hint = "check the disk and its mount options, or choose another directory"
        if isinstance(error, PermissionError):
            user = pwd.getpwuid(os.geteuid()).pw_name
            hint = f"mount its disk if that is missing; otherwise let the user {user} write there, "
            hint += "or name a new directory inside it"
        raise SettingsError(
            f"{SETTING}: the node cannot write to {directory}: {error.strerror}", hint=hint
        ) from None


def _give_to_node(given: Path, directory: Path) -> None:
    """Create the directory for the node's user, or give it an empty one on another disk."""
    uid = os.geteuid()
    gid = os.getegid()
    with run_as_root_if_started_as_root():
        route = {given, *given.parents, *directory.parents}
        if any(os.path.lexists(path) and path.lstat().st_uid == uid for path in route):
            return  # the node could redirect root with a symbolic link
        if not path_checks.exists(directory):
            directory.mkdir(mode=DIRECTORY_MODE)
        elif not _is_unused_on_another_disk(directory):
            return
        os.chown(directory, uid, gid, follow_symlinks=False)


def _is_unused_on_another_disk(directory: Path) -> bool:
    """An empty directory on the system's disk may be a mount point whose disk is missing."""
    is_empty = all(entry.name == "lost+found" for entry in directory.iterdir())
    is_mounted = mounts.find_mount_point(directory) != Path("/")
    return is_empty and is_mounted and directory.stat().st_uid == 0


def is_on_disk_of(home: Path, directory: Path) -> bool:
    return mounts.find_mount_point(directory).stat().st_dev == home.stat().st_dev


def update_drop_in(unit: SystemdUnit, directory: Path | None) -> None:
    """Open the sandbox for this directory at the unit's next start, and for no earlier one."""
    file = unit.drop_in_dir / DROP_IN
    text = ""
    if directory is not None:
        point = mounts.find_mount_point(directory)
        writable = directory if unit.home.is_relative_to(point) else point
        text = (
            f"# Written by `certmesh config set {SETTING}` for {unit.home}\n"
            f'[Service]\nReadWritePaths="-{str(writable).replace("%", "%%")}"\n'
        )
    with run_as_root_if_started_as_root() as is_root:
        if is_root and text != (
            file.read_text(encoding="utf-8") if path_checks.exists(file) else ""
        ):
            build_set_unit_file_step(unit, file, text).do()
            with suppress(OSError):
                unit.drop_in_dir.rmdir()


def is_blocked_by_sandbox(unit: SystemdUnit, directory: Path) -> bool:
    """Return whether the running node sees an existing directory read-only, or not at all."""
    show = unit.build_systemctl_command("show", unit.name, "--property=MainPID", "--value")
    with run_as_root_if_started_as_root() as is_root:
        if not is_root or (pid := run_system_command(show).strip()) in {"", "0"}:
            return False
        inside = Path(f"/proc/{pid}/root{directory}")
        try:
            return not inside.samefile(directory) or bool(os.statvfs(inside).f_flag & os.ST_RDONLY)
        except OSError:
            return True


def format_command(ctx: CLIContext, value: str) -> Wording:
    return ctx.format_command(f"config set {SETTING} {shlex.quote(value)}")


def _quote(path: Path) -> str:
    return shlex.quote(str(path))

"""Install and remove a node's root helper (`common.deploy.helper`) and its descriptions.

Each service that needs root has one description. The helper's two units exist while there is at
least one. Call the methods that change anything as root.
"""

import contextlib
import os
import pwd
import re
import shlex
import shutil
import stat
import sys
from collections.abc import Mapping
from functools import partial
from importlib import resources
from pathlib import Path

import msgspec

from broker.cli.node.system_tools import relocate_path_under_root, run_system_command
from broker.cli.service.undoable_steps import UndoableStep
from broker.cli.service.unit import SystemdUnit, build_systemd_unit
from broker.common import path_checks
from broker.common.deploy import helper
from broker.common.deploy.messages import Destination
from broker.common.errors import ConflictError, MalformedMessageError, MeshError, SettingsError
from broker.common.runtime import memo
from broker.common.runtime.files import write_atomic

FILE_MODE = 0o644
DIRECTORY_MODE = 0o755
DESCRIPTION_MODE = 0o600
"""A command may contain a password."""


class RootHelper(msgspec.Struct, frozen=True):
    """The root helper of the node that the system unit `node` runs, or would run."""

    node: SystemdUnit

    @property
    def name(self) -> str:
        """The name of the helper's units, its socket and its directory in /etc."""
        return f"{self.node.name.removesuffix('.service')}-deploy"

    @property
    def socket(self) -> str:
        """The path that the node connects to."""
        return f"/run/{self.name}.sock"

    @property
    def python(self) -> Path:
        """The interpreter that root's units run."""
        return self.node.program.with_name(Path(sys.executable).name)

    @property
    def _descriptions(self) -> Path:
        return relocate_path_under_root(self.node.root, Path("/etc", self.name))

    @property
    def _socket_unit(self) -> Path:
        return self.node.file.with_name(f"{self.name}.socket")

    @property
    def _service_unit(self) -> Path:
        return self.node.file.with_name(f"{self.name}@.service")

    @property
    def is_installed(self) -> bool:
        """Whether the units exist and belong to this node, not to one with the same name."""
        return f" for {self.node.home}\n".encode() in _read(self._socket_unit)

    def read_user(self) -> str:
        """Return the user who may connect, or "" if the helper is not installed."""
        found = re.search(rb"(?m)^SocketUser=(.+)$", _read(self._socket_unit))
        return found[1].decode() if found and self.is_installed else ""

    def has_description(self, label: str) -> bool:
        """Return whether root has described a service. Any user may ask."""
        return os.path.lexists(self._descriptions / f"{label}.json")

    def read_description(self, label: str) -> Destination | None:
        """Return the destination that root has recorded for a service, if any."""
        with contextlib.suppress(MalformedMessageError):
            return helper.read_description(self._descriptions, label) if self.is_installed else None
        return None

    def build_install_steps(
        self, user: str, destinations: Mapping[str, Destination]
    ) -> list[UndoableStep]:
        """Return the steps that describe these services, and let the node's `user` deploy them.

        Raises:
            ConflictError: The helper's name belongs to another node.
        """
        if path_checks.exists(self._socket_unit) and not self.is_installed:
            raise ConflictError(
                f"{self._socket_unit} belongs to another node",
                hint="the unit is named after the node's directory; use a directory with a "
                "different name",
            )
        values = {
            "home": self.node.home,
            "socket": self.socket,
            "user": user,
            "python": self.python,
            "descriptions": f"/etc/{self.name}",
        }
        units = {
            file: _read_template(f"deploy{file.suffix}").format(**values).encode()
            for file in (self._socket_unit, self._service_unit)
        }
        descriptions = {
            self._descriptions / f"{label}.json": helper.encode_description(entry)
            for label, entry in destinations.items()
        }
        changed = {file: new for file, new in (units | descriptions).items() if _read(file) != new}
        steps = [_build_write_step(file, content) for file, content in changed.items()]
        name = self._socket_unit.name
        if not changed.keys() & units.keys():
            enable = self.node.build_systemctl_command("enable", "--now", name)
            # This makes systemd reload its units, so several services share one.
            run_once = partial(memo.recall, tuple(enable), partial(_run, enable))
            return [*steps, UndoableStep(f"run: {shlex.join(enable)}", run_once)]
        # The first step is undone last, when the previous units are back.
        first = UndoableStep(f"set up {name} for {user}", lambda: None, self._restart_or_disable)
        return [first, *steps, UndoableStep(f"start {name}", self._restart_or_disable)]

    def remove_description(self, label: str) -> None:
        """Remove a service's description, and the helper if that was the last one."""
        if self.is_installed:
            private = helper.locate_private_files(self._descriptions, label)
            private.password_backup.unlink(missing_ok=True)
            shutil.rmtree(private.source_keys, ignore_errors=True)
            (self._descriptions / f"{label}.json").unlink(missing_ok=True)
            if not any(self._descriptions.glob("*.json")):
                self.uninstall()

    def uninstall(self) -> None:
        """Remove the units and all descriptions."""
        self._socket_unit.unlink(missing_ok=True)
        self._service_unit.unlink(missing_ok=True)
        self._restart_or_disable()

    def _restart_or_disable(self) -> None:
        """Make systemd follow the unit files, whether they were written or removed."""
        unit = self._socket_unit
        command = self.node.build_systemctl_command
        if path_checks.exists(unit):
            _run(command("daemon-reload"))
            _run(command("enable", "--no-reload", unit.name))
            _run(command("restart", unit.name))
            return
        (unit.parent / "sockets.target.wants" / unit.name).unlink(missing_ok=True)
        shutil.rmtree(self._descriptions, ignore_errors=True)
        with contextlib.suppress(MeshError):  # it was not running, or systemd is not
            _run(command("stop", unit.name))
        with contextlib.suppress(MeshError):
            _run(command("daemon-reload"))


def find(home: Path) -> RootHelper | None:
    """Return the installed root helper of the node in `home`, if it has one."""
    try:
        root_helper = RootHelper(build_systemd_unit(home, system=True))
    except SettingsError:  # this path is not valid in a unit, so there is none
        return None
    return root_helper if root_helper.is_installed else None


@memo.remembered
def check_user_cannot_change_program(user: str) -> None:
    """Check that the node's user cannot change the code that the helper runs as root.

    Raises:
        ConflictError: The user owns or can write to part of the installation.
    """
    account = pwd.getpwnam(user)
    if account.pw_uid == 0:
        return
    groups = os.getgrouplist(user, account.pw_gid)
    for path in sorted(_list_program_paths()):
        try:
            status = Path(path).stat()
        except OSError:
            continue  # its parent is in the list too
        writable = stat.S_IWOTH | (stat.S_IWGRP if status.st_gid in groups else 0)
        is_open = status.st_mode & writable and not status.st_mode & stat.S_ISVTX
        if status.st_uid == account.pw_uid or is_open:
            raise ConflictError(
                f"this needs a helper that runs as root, but the node's user {user} can change "
                f"{path}, which the helper would run",
                hint="install certmesh where only root can write, as the Debian package does",
            )


def _list_program_paths() -> set[str]:
    """Return the interpreter, the modules that this command has loaded, and their directories."""
    names = [os.path.realpath(sys.executable), sys.executable]
    for module in list(sys.modules.values()):
        if (spec := getattr(module, "__spec__", None)) is not None and spec.has_location:
            names += filter(None, (spec.origin, spec.cached))
    directories = {Path(name) for name in {name.rpartition("/")[0] or "/" for name in names}}
    return {*names, *(str(path) for one in directories for path in (one, *one.parents))}


def _build_write_step(file: Path, content: bytes) -> UndoableStep:
    previous = _read(file)

    def write(text: bytes) -> None:
        if not text:
            file.unlink(missing_ok=True)
            return
        if not path_checks.is_dir(file.parent):
            file.parent.mkdir(parents=True)
            file.parent.chmod(DIRECTORY_MODE)
        write_atomic(file, text, DESCRIPTION_MODE if file.suffix == ".json" else FILE_MODE)

    return UndoableStep(f"write {file}", lambda: write(content), lambda: write(previous))


def _read_template(name: str) -> str:
    return resources.files(__package__).joinpath(name).read_text(encoding="utf-8")


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError:
        return b""


def _run(command: list[str]) -> None:
    run_system_command(command)

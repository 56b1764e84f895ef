"""A node's systemd unit: its name, path, contents and installation state.

System and user units differ in the account that runs the node and in the available sandboxing. The
unit text is the packaged template with the executable and home paths substituted.
"""

import os
import re
import sys
from importlib import resources
from pathlib import Path

import msgspec

from broker.cli.context import SYSTEM_HOME, get_user_home_directory
from broker.cli.node import privileges
from broker.cli.node.system_tools import relocate_path_under_root
from broker.common import path_checks
from broker.common.errors import ConflictError, SettingsError
from broker.common.host.systemd import ROOT_VARIABLE, get_unit_stem

ACCOUNT = privileges.ACCOUNT
PACKAGED_PROGRAM = "/usr/lib/certmesh/bin/certmesh"
PACKAGED_PYTHON = "/usr/lib/certmesh/bin/python3"
SYSTEM_UNIT_DIR = Path("/etc/systemd/system")
PACKAGE_UNIT_DIR = Path("/usr/lib/systemd/system")

_SAFE_PATH = re.compile(r"/[A-Za-z0-9/._@+-]+")
"""Paths with no characters that systemd would expand, split or unquote."""

_LONG_RUNNING_ONLY = re.compile(
    r"^(ExecReload=|ExecStop=|Restart|\[Install]|WantedBy="
    r"|# (Do not restart|The unit becomes active|A restart keeps|Only root can ask)).*\n",
    re.MULTILINE,
)
_TIMER = """\
# Runs a certmesh node in timer mode. Installed by `certmesh service install --timer`.

[Unit]
Description=certmesh sync

[Timer]
OnActiveSec=1
OnUnitInactiveSec={pause_s}
RandomizedDelaySec={delay_s}
AccuracySec=1

[Install]
WantedBy=timers.target
"""


class SystemdUnit(msgspec.Struct, frozen=True):
    """The systemd unit for the node in `home`. Paths are as seen from inside `root`, if set.

    With `every_s`, it is a one-shot unit that a timer starts. It keeps its name, so drop-ins and
    polkit rules apply in both modes.
    """

    home: Path
    program: Path
    system: bool
    root: Path | None = None
    every_s: int = 0

    @property
    def name(self) -> str:
        """The unit name, derived from the home directory so that several nodes can coexist."""
        return f"{get_unit_stem(self.home)}.service"

    @property
    def file(self) -> Path:
        """The path at which `certmesh service install` writes the unit."""
        return self._get_unit_file_directory() / self.name

    @property
    def drop_in_dir(self) -> Path:
        """The directory of the files that extend the unit."""
        return self.file.with_name(f"{self.name}.d")

    @property
    def distro_package_unit_path(self) -> Path:
        """The path at which a distribution package installs the unit."""
        return relocate_path_under_root(self.root, PACKAGE_UNIT_DIR) / self.name

    @property
    def text(self) -> str:
        """The contents of the unit file."""
        template = "system.service" if self.system else "user.service"
        packaged = resources.files(__package__).joinpath(template).read_text(encoding="utf-8")
        text = packaged.replace(PACKAGED_PROGRAM, str(self.program))
        text = text.replace(PACKAGED_PYTHON, str(self.program.with_name("python3")))
        if self.every_s:
            text = _LONG_RUNNING_ONLY.sub("", text).replace("Type=exec", "Type=oneshot")
            text = text.replace(" up --foreground", f" sync --every {self.every_s}s")
        return text.replace(str(SYSTEM_HOME), str(self.home))

    @property
    def timer_file(self) -> Path:
        """The path of the timer unit, which exists only in timer mode."""
        return self.file.with_suffix(".timer")

    @property
    def timer_text(self) -> str:
        """The contents of the timer unit. The random delay is part of the interval."""
        delay_s = self.every_s // 5
        return _TIMER.format(pause_s=self.every_s - delay_s, delay_s=delay_s)

    @property
    def installed(self) -> Path | None:
        """The installed unit file for this node, or None if there is none."""
        candidates = (self.file, self.distro_package_unit_path) if self.system else (self.file,)
        return next((path for path in candidates if self._is_unit_for_this_node(path)), None)

    def build_systemctl_command(self, *args: str) -> list[str]:
        """Build a systemctl command for this unit's service manager (system or user)."""
        scope = [] if self.system else ["--user"]
        return ["systemctl", *scope, *([f"--root={self.root}"] if self.root else []), *args]

    def check_name_available(self) -> None:
        """Raise `ConflictError` if another node's unit already has this name."""
        if path_checks.exists(self.file) and not self._is_unit_for_this_node(self.file):
            raise ConflictError(
                f"{self.file} belongs to another node",
                hint="the unit is named after the node's directory; use a directory "
                "with a different name",
            )

    def _get_unit_file_directory(self) -> Path:
        if self.system:
            return relocate_path_under_root(self.root, SYSTEM_UNIT_DIR)
        configured = os.environ.get("XDG_CONFIG_HOME", "")
        return Path(configured or get_user_home_directory() / ".config") / "systemd" / "user"

    def _is_unit_for_this_node(self, path: Path) -> bool:
        try:
            text = path.read_text(encoding="utf-8")
        except OSError:
            return False
        return any(f" --home {self.home} {command} " in text for command in ("up", "sync"))


def build_systemd_unit(home: Path, *, system: bool) -> SystemdUnit:
    """Return the unit that runs the node in `home` with the current certmesh installation.

    Raises:
        SettingsError: A path contains characters that are special in a unit file.
    """
    root_setting = os.environ.get(ROOT_VARIABLE, "")
    root = Path(root_setting) if root_setting else None
    unit_paths = [
        _strip_alternate_root(path, root)
        for path in (home, Path(sys.executable).with_name("certmesh"))
    ]
    for unit_path in unit_paths:
        if not _SAFE_PATH.fullmatch(str(unit_path)):
            raise SettingsError(
                f"the path {unit_path} cannot be used in a systemd unit",
                hint="choose a directory whose path has only letters, digits and . _ @ + -",
            )
    return SystemdUnit(unit_paths[0], unit_paths[1], system, root)


def _strip_alternate_root(path: Path, root: Path | None) -> Path:
    """Return `path` as seen from inside the alternate `root`."""
    if root is not None and path.is_relative_to(root):
        return Path("/") / path.relative_to(root)
    return path

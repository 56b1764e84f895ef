"""Install and remove the root units that serve a node's sites. Only root does either.

They exist while the node has a written site, and admit the same user as its root helper. The .deb
and the .rpm remove them with the old version's files, and run this module after the new one's.
"""

import os
import sys
from contextlib import suppress
from importlib import resources
from pathlib import Path

from broker.cli.context import SYSTEM_HOME
from broker.cli.node.privileges import ROOT
from broker.cli.node.system_tools import run_system_command
from broker.cli.service import root_helper
from broker.cli.service.unit import SystemdUnit, build_systemd_unit
from broker.common.errors import MeshError, SettingsError
from broker.common.proxy import root_sockets, site_records
from broker.common.runtime.files import write_atomic

JOBS: tuple[root_sockets.Job, ...] = ("inspect",)


def update(home: Path) -> None:
    """Make the units match the sites of the node in `home`, and start their sockets."""
    if os.geteuid() != ROOT:
        return
    try:
        helper = root_helper.RootHelper(build_systemd_unit(home, system=True))
    except SettingsError:  # this path is not valid in a unit, so there is none
        return
    if (user := helper.read_user()) and site_records.list_live(home):
        _install(helper, user)
    else:
        _remove(helper.node)


def _install(helper: root_helper.RootHelper, user: str) -> None:
    node = helper.node
    texts = {}
    for job in JOBS:
        values = {
            "job": job,
            "home": node.home,
            "socket": root_sockets.locate(helper.socket, job),
            "user": user,
            "python": helper.python,
        }
        socket, service = _locate(node, job)
        texts[service] = _read_template(f"{job}.service").format(**values)
        texts[socket] = _read_template("sites.socket").format(**values)
    sockets = [_locate(node, job)[0].name for job in JOBS]
    if all(_read(file) == text for file, text in texts.items()):
        _run_systemctl(node, "enable", "--no-reload", "--now", *sockets)
        return
    root_helper.check_user_cannot_change_program(user)
    for file, text in texts.items():
        write_atomic(file, text.encode(), root_helper.FILE_MODE)
    _run_systemctl(node, "enable", *sockets)
    _run_systemctl(node, "restart", *sockets)


def _remove(node: SystemdUnit) -> None:
    units = [_locate(node, job) for job in JOBS]
    own = [pair for pair in units if f" for {node.home}\n" in _read(pair[0])]
    for socket, service in own:
        with suppress(MeshError):  # systemd is not running
            _run_systemctl(node, "stop", socket.name)
        for file in (socket.parent / "sockets.target.wants" / socket.name, service, socket):
            file.unlink(missing_ok=True)
    if own:
        with suppress(MeshError):
            _run_systemctl(node, "daemon-reload")


def _locate(node: SystemdUnit, job: root_sockets.Job) -> tuple[Path, Path]:
    """Return the files of a job's socket and service."""
    name = f"{node.file.stem}-{job}"
    return node.file.with_name(f"{name}.socket"), node.file.with_name(f"{name}@.service")


def _read_template(name: str) -> str:
    return resources.files(__package__).joinpath(name).read_text(encoding="utf-8")


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _run_systemctl(node: SystemdUnit, *arguments: str) -> None:
    run_system_command(node.build_systemctl_command(*arguments))


if __name__ == "__main__":
    try:
        update(SYSTEM_HOME)
    except (MeshError, OSError) as error:
        sys.exit(f"certmesh: cannot install the root units for this host's sites: {error}")

"""Install and remove the root units that serve a node's sites. Only root does either.

The inspection exists while the node has a written site or one in `check.sites`, and the unit that
closes connections while it has a written one. Only the node's user can start them. The .deb
and the .rpm remove them with the old version's files, and run this module after the new one's.
"""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import resources
from pathlib import Path
from typing import get_args

from broker.cli.context import SYSTEM_HOME
from broker.cli.node.privileges import ROOT
from broker.cli.node.system_tools import run_system_command
from broker.cli.service import root_helper
from broker.cli.service.unit import ACCOUNT, SystemdUnit, build_systemd_unit
from broker.cli.settings_backup import load_valid_part_of_settings
from broker.common import path_checks
from broker.common.errors import ConflictError, MeshError, SettingsError
from broker.common.proxy import root_sockets, site_records
from broker.common.runtime.files import write_atomic


def update(home: Path) -> None:
    """Make the units match the sites of the node in `home`, and start their sockets."""
    if os.geteuid() != ROOT:
        return
    try:
        helper = root_helper.RootHelper(build_systemd_unit(home, system=True))
    except SettingsError:  # this path is not valid in a unit, so there is none
        return
    user = helper.read_user() or (ACCOUNT if helper.node.installed else "")
    jobs = _list_needed(home) if user else ()
    _remove(helper.node, [job for job in get_args(root_sockets.Job) if job not in jobs])
    if jobs:
        _install(helper, jobs, user)


def _list_needed(home: Path) -> tuple[root_sockets.Job, ...]:
    if site_records.list_live(home):
        return ("inspect", "disconnect")
    has_printed_site = load_valid_part_of_settings(home / "certmesh.toml").check.sites
    return ("inspect",) if has_printed_site else ()


def _install(helper: root_helper.RootHelper, jobs: Sequence[root_sockets.Job], user: str) -> None:
    node = helper.node
    texts = {}
    for job in jobs:
        values = {
            "job": job,
            "home": node.home,
            "socket": root_sockets.locate(node.home, job),
            "user": user,
            "python": helper.python,
        }
        socket, service = _locate(node, job)
        if path_checks.exists(socket) and not _is_own(node, socket):
            raise ConflictError(f"{socket} belongs to another node")
        texts[service] = _read_template(f"{job}.service").format(**values)
        texts[socket] = _read_template("sites.socket").format(**values)
    sockets = [file.name for file in texts if file.suffix == ".socket"]
    if all(_read(file) == text for file, text in texts.items()):
        _run_systemctl(node, "enable", "--no-reload", "--now", *sockets)
        return
    root_helper.check_user_cannot_change_program(user)
    for file, text in texts.items():
        write_atomic(file, text.encode(), root_helper.FILE_MODE)
    _run_systemctl(node, "enable", *sockets)
    _run_systemctl(node, "restart", *sockets)


def _remove(node: SystemdUnit, jobs: Sequence[root_sockets.Job]) -> None:
    units = [_locate(node, job) for job in jobs]
    own = [(socket, service) for socket, service in units if _is_own(node, socket)]
    for socket, service in own:
        with suppress(MeshError):  # systemd is not running
            _run_systemctl(node, "stop", socket.name)
        for file in (socket.parent / "sockets.target.wants" / socket.name, service, socket):
            file.unlink(missing_ok=True)
    if own:
        with suppress(MeshError):
            _run_systemctl(node, "daemon-reload")


def _is_own(node: SystemdUnit, socket: Path) -> bool:
    return f" for {node.home}\n" in _read(socket)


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

"""Check that a node can be installed as a systemd service, before changing anything."""

import stat
import sys
from pathlib import Path

from msgspec.structs import replace

from broker.cli.context import CLIContext
from broker.cli.node.supervisor import Supervisor
from broker.cli.node.system_tools import relocate_path_under_root
from broker.cli.service import sandbox
from broker.cli.service.control import awaits_conversion
from broker.cli.service.unit import ACCOUNT, SystemdUnit, build_systemd_unit
from broker.common import path_checks
from broker.common.errors import ConflictError, SettingsError, UnavailableError
from broker.common.host.systemd import is_systemd_running


def check_and_build_unit(ctx: CLIContext, *, system: bool, every_s: int = 0) -> SystemdUnit:
    """Run the preflight checks and return the unit to install.

    Raises:
        UnavailableError: systemd is not running.
        ConflictError: A package provides the unit, another node uses its name, or the node is
            already running.
        SettingsError: The unit could not access certmesh or the home, or `[users]` is set.
    """
    unit = replace(build_systemd_unit(ctx.home, system=system), every_s=every_s)
    if not is_systemd_running():
        raise UnavailableError(
            "systemd is not running on this host, so the service cannot be installed",
            hint=t"configure your init system to run: {ctx.format_command('up --foreground')}",
        )
    if system:
        has_work = every_s or path_checks.exists(unit.timer_file) or awaits_conversion(unit)
        if path_checks.exists(unit.distro_package_unit_path) and not has_work:
            raise ConflictError(
                f"{unit.distro_package_unit_path} is already provided by a package; nothing was "
                "changed",
                hint=f"systemctl enable --now {unit.name}",
            )
        _check_unit_can_access_its_paths(unit)
    unit.check_name_available()
    if path_checks.exists(ctx.settings_file):
        _check_node_can_run_under_systemd(ctx, unit)
    return unit


def _check_unit_can_access_its_paths(unit: SystemdUnit) -> None:
    """Check that the system unit can access the home and that its user can run certmesh."""
    if sandbox.is_hidden(unit.home):
        raise SettingsError(
            f"{unit.home} is not accessible to system services",
            hint="move the node under /var/lib, or install it as a user service",
        )
    interpreter = Path(sys.executable)
    for path in (
        relocate_path_under_root(unit.root, unit.program),
        interpreter,
        interpreter.resolve(),
    ):
        display_path = Path("/") / path.relative_to(unit.root) if unit.root else path
        if sandbox.is_hidden(display_path) or not is_world_executable(path):
            raise SettingsError(
                f"the user {ACCOUNT} cannot run {display_path}",
                hint="install certmesh where all users can read it, such as "
                "/opt/certmesh (see docs/reference/installation.md), and run it from there",
            )


def is_world_executable(program: Path) -> bool:
    """Return whether all users can execute `program` and traverse its parent directories."""
    try:
        return bool(program.stat().st_mode & stat.S_IXOTH) and all(
            part.stat().st_mode & stat.S_IXOTH for part in program.parents
        )
    except OSError:
        return False


def _check_node_can_run_under_systemd(ctx: CLIContext, unit: SystemdUnit) -> None:
    """Check that the node does not use `[users]` and was not started manually."""
    if ctx.settings.users.uses_separate_accounts:
        raise SettingsError(
            "[users] in certmesh.toml requires starting the node as root, which this unit does "
            "not do",
            hint="use contrib/systemd/certmesh-users.service, or remove [users]",
        )
    is_outside_systemd = unit.installed is None or awaits_conversion(unit)
    if is_outside_systemd and Supervisor(ctx.paths).find_process() is not None:
        raise ConflictError(
            f"the node in {unit.home} is already running outside systemd",
            hint=t"run {ctx.format_command('down')}, then try again; systemd will start the node",
        )

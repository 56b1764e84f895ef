"""Start and stop a node through its systemd unit, so that the unit's sandboxing applies."""

import os
from contextlib import suppress
from pathlib import Path

from broker.cli.context import HOME_VARIABLE, SYSTEM_HOME, CLIContext
from broker.cli.node.privileges import ROOT, get_directory_owner, run_as_root_if_started_as_root
from broker.cli.node.system_tools import relocate_path_under_root, run_system_command
from broker.cli.service import account
from broker.cli.service.install import build_install_steps
from broker.cli.service.undoable_steps import apply_steps_or_roll_back
from broker.cli.service.unit import SystemdUnit, build_systemd_unit
from broker.common import path_checks
from broker.common.errors import ForbiddenError, InternalError, MeshError, SettingsError
from broker.common.host.systemd import is_systemd_running
from broker.common.sentences import Command, with_sudo

INACTIVE_STATES = frozenset({"inactive", "failed"})
STATE_PROPERTIES = "ActiveState,SubState,UnitFileState,Result,ExecMainStatus"
JOURNAL_LINES = 10
EXIT_USER = "217"
"""systemd could not set up the unit's user or its user namespace; see systemd.exec(5)."""


def find_installed_systemd_unit(home: Path) -> SystemdUnit | None:
    """Return the installed unit for the node in `home`, if there is one and systemd is running."""
    for system in (True, False):
        try:
            unit = build_systemd_unit(home, system=system)
        except SettingsError:  # this path is not valid in a unit, so there is none
            return None
        if is_systemd_running() and unit.installed is not None and not awaits_conversion(unit):
            return unit
    return None


def awaits_conversion(unit: SystemdUnit) -> bool:
    """Return whether the package was installed over a root node, which its unit cannot run.

    That node keeps running as root, outside systemd, until `certmesh service install`.
    """
    if unit.installed != unit.distro_package_unit_path:
        return False
    owner = get_directory_owner(relocate_path_under_root(unit.root, unit.home))
    if owner is None or owner.uid != ROOT:
        return False
    show_user = unit.build_systemctl_command("show", unit.name, "--property=User", "--value")
    return run_system_command(show_user).strip() not in {"", "root"}  # a drop-in may change it


def reject_accidental_user_node(ctx: CLIContext, command: str) -> None:
    """Refuse to create a node in a user's default directory on a host with the system service.

    Raises:
        ForbiddenError: The user has probably forgotten sudo.
    """
    is_chosen = ctx.home_option or ctx.config_option or os.environ.get(HOME_VARIABLE)
    if is_chosen or ctx.home == SYSTEM_HOME or path_checks.exists(ctx.settings_file):
        return
    if find_installed_systemd_unit(SYSTEM_HOME) and not find_installed_systemd_unit(ctx.home):
        raise ForbiddenError(
            f"this host has a system service, but without sudo this command would create "
            f"a second node in {ctx.home}; nothing was changed",
            hint=t"{Command(f'sudo certmesh {command}')}; for a node of your own, add --home "
            t"{ctx.home}",
        )


def get_systemd_unit_state(unit: SystemdUnit, name: str = "") -> dict[str, str]:
    """Return the `STATE_PROPERTIES` of the service, or of the unit called `name`."""
    command = unit.build_systemctl_command(
        "show", name or unit.name, f"--property={STATE_PROPERTIES}"
    )
    return dict(
        line.split("=", 1) for line in run_system_command(command).splitlines() if "=" in line
    )


def start_with_systemd(ctx: CLIContext) -> bool:
    """Start the node's unit, which ends timer mode. Return False if it has no unit.

    Raises:
        ForbiddenError: It is a system unit and the caller is not root.
        InternalError: systemd failed to start the unit.
    """
    unit = find_installed_systemd_unit(ctx.home)
    if unit is None:
        return False
    with run_as_root_if_started_as_root() as is_root:
        if unit.system and not is_root:
            raise ForbiddenError(
                f"{unit.name} is a system service, which only root can start",
                hint=with_sudo(ctx.format_command("up")),
            )
        if path_checks.exists(unit.timer_file):
            apply_steps_or_roll_back(build_install_steps(unit), ctx.screen.warn)
            ctx.screen.print_note(f"replaced {unit.timer_file.name} with {unit.name}")
        _run_systemctl(unit, "start")
    return True


def raise_if_unit_failed(unit: SystemdUnit) -> None:
    """Raise InternalError, with the end of its journal, if the unit failed or awaits a restart."""
    state = get_systemd_unit_state(unit)
    if state.get("ActiveState") != "failed" and state.get("SubState") != "auto-restart":
        return
    result = state.get("Result", "unknown")
    cause = f"exit status {state.get('ExecMainStatus')}" if result == "exit-code" else result
    command = _build_journalctl_command(unit)
    journal = ""
    with suppress(MeshError), run_as_root_if_started_as_root():
        journal = run_system_command([*command, "-q", "-o", "cat", "-n", str(JOURNAL_LINES)])
    hint = advise_on_failed_start(unit) or " ".join(command)
    raise InternalError(f"{unit.name} failed ({cause})\n{journal}".rstrip(), hint=hint)


def advise_on_failed_start(unit: SystemdUnit) -> str:
    """Return the remedy if the unit's last start failed for its user or for user namespaces."""
    with suppress(MeshError):
        if unit.system and get_systemd_unit_state(unit).get("ExecMainStatus") == EXIT_USER:
            return (
                "systemd could not set up the unit's user; if this host disables user namespaces, "
                f"add PrivateUsers=no under [Service] with: systemctl edit {unit.name}"
            )
    return account.advise_on_owner(unit)


def stop_with_systemd(ctx: CLIContext) -> bool:
    """Stop the node's unit, even if it is waiting to restart.

    Return False if no unit is active or this user may not stop it. The caller can then signal the
    processes directly.
    """
    unit = find_installed_systemd_unit(ctx.home)
    if unit is None:
        return False
    with run_as_root_if_started_as_root() as is_root:
        if (unit.system and not is_root) or get_systemd_unit_state(unit).get(
            "ActiveState"
        ) in INACTIVE_STATES:
            return False
        _run_systemctl(unit, "stop")
    return True


def _run_systemctl(unit: SystemdUnit, verb: str) -> None:
    try:
        run_system_command(unit.build_systemctl_command(verb, unit.name))
    except MeshError as error:
        hint = advise_on_failed_start(unit) or " ".join(_build_journalctl_command(unit))
        raise InternalError(error.detail, hint=hint) from None


def _build_journalctl_command(unit: SystemdUnit) -> list[str]:
    return ["journalctl", *([] if unit.system else ["--user"]), "-u", unit.name]

"""`certmesh service`: install, inspect and remove the node's systemd unit."""

import os
import shutil
from collections.abc import Sequence

import click

from broker.cli.commands.sync import check_node_can_run_from_timer
from broker.cli.commands.up import stop_node
from broker.cli.context import CLIContext
from broker.cli.node import home
from broker.cli.node.confirm_mesh_destruction import confirm_mesh_name, load_own_membership
from broker.cli.node.privileges import ROOT, switch_to_home_owner_temporarily
from broker.cli.node.supervisor import Supervisor
from broker.cli.node.system_tools import run_system_command
from broker.cli.node.timer import DEFAULT_INTERVAL_S, record_timer_run_and_interval
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.service import check_socket, conversion, preflight, root_helper, site_units
from broker.cli.service.control import find_installed_systemd_unit, get_systemd_unit_state
from broker.cli.service.crontab import format_crontab_line
from broker.cli.service.hook_problems import find_missing_program
from broker.cli.service.install import build_install_steps, build_uninstall_steps
from broker.cli.service.polkit import list_rule_files
from broker.cli.service.service_conversion import convert_services
from broker.cli.service.undoable_steps import UndoableStep, apply_steps_or_roll_back
from broker.cli.service.unit import SystemdUnit, build_systemd_unit
from broker.cli.ssh import guard
from broker.cli.ssh.conversion import convert_ssh
from broker.common import path_checks
from broker.common.duration import Duration
from broker.common.errors import ConflictError, MeshError
from broker.common.host import distro
from broker.common.host.systemd import is_systemd_running
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.files import ensure_private_directory
from broker.common.runtime.paths import resolve_node_paths
from broker.common.settings.sections import Settings
from broker.wire.monitoring.problems import ProblemCode

CONVERTERS = (conversion.convert_hooks, convert_services, convert_ssh)
LINGER_HINT = (
    "the service runs only while you are logged in; to start it at boot: loginctl enable-linger"
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would be done.")


@click.group(cls=CommandGroup)
def service() -> None:
    """Manage the systemd service for this node.

    As root, this manages a system service: a sandboxed unit that runs as the user certmesh in
    /var/lib/certmesh. As any other user, it manages a systemd user service.
    """


@service.command(as_owner=False)
@click.option("--timer", is_flag=True, help="Run a host without the CA key from a timer instead.")
@click.option("--every", type=DURATION, help="Interval for --timer (default: 15m).")
@click.option(
    "--unprivileged-hooks",
    is_flag=True,
    help="Run hooks that ran as root or another user as the user certmesh, instead of refusing.",
)
@dry_run_option
@pass_session
def install(
    ctx: CLIContext, *, timer: bool, every: Duration | None, unprivileged_hooks: bool, dry_run: bool
) -> int:
    """Install and enable the systemd unit.

    Also starts the node if it is already set up. If a step fails, all earlier steps are undone.

    A node that ran as root is converted to run as the user certmesh: its systemctl hooks get a
    polkit rule, and a root helper takes over the copies of its service certificates. If anything
    would stop working, this command lists it and changes nothing.

    With --timer, no process runs between runs of `certmesh sync`, and revocations reach this host
    at its next run. Without systemd, this prints a crontab line.
    """
    if every is not None and not timer:
        raise click.UsageError("--every requires --timer")
    every_s = 0
    system = os.geteuid() == ROOT
    if timer:
        check_node_can_run_from_timer(ctx, every)
        every_s = every.s if every else DEFAULT_INTERVAL_S
        if not is_systemd_running():
            _print_crontab_line(ctx, every_s)
            _warn_about_programs_outside_system_path(ctx)
            if not dry_run and path_checks.exists(ctx.settings_file):
                _enter_timer_mode(ctx, every_s)
            return Exit.OK
    unit = preflight.check_and_build_unit(ctx, system=system, every_s=every_s)
    conversions = conversion.plan(ctx, unit, CONVERTERS, unprivileged_hooks=unprivileged_hooks)
    steps = build_install_steps(unit, conversions)
    if not dry_run:
        apply_steps_or_roll_back(steps, ctx.screen.warn)
        site_units.update(ctx.home)  # a conversion changes the node's user
        if timer:
            _enter_timer_mode(ctx, every_s)
    if not system:
        _warn_about_programs_outside_system_path(ctx)
    _print_systemd_unit_change_steps(ctx, "install", unit, steps, dry_run=dry_run)
    if ctx.json:
        return Exit.OK
    if dry_run:
        ctx.screen.line()
        ctx.screen.print_multiline(unit.text)
    elif path_checks.exists(ctx.settings_file):
        ctx.screen.line(t"next: {ctx.format_command('status')}")
    else:
        ctx.screen.line(
            t"next: {ctx.format_command('init')} or {ctx.format_command('join INVITE')}"
        )
        ctx.screen.line(t"then: {ctx.format_command('status' if timer else 'up')}")
    if not unit.system and not _is_linger_enabled():
        ctx.screen.print_note(LINGER_HINT)
    return Exit.OK


@service.command(as_owner=False)
@click.option("--purge", is_flag=True, help="Also delete the node's directory.")
@click.option(
    "--mesh", default="", metavar="NAME", help="Name of the mesh, as confirmation for --purge."
)
@dry_run_option
@pass_session
def uninstall(ctx: CLIContext, *, purge: bool, mesh: str, dry_run: bool) -> int:
    """Stop the node and remove its systemd unit.

    The node's data and the polkit rules of its hooks are kept unless --purge is given. --purge
    deletes the keys, certificates, ledger and local backups, and prompts for the mesh name. In
    scripts, use --mesh NAME --yes.
    """
    unit = build_systemd_unit(ctx.home, system=os.geteuid() == ROOT)
    if unit.system and unit.installed == unit.distro_package_unit_path:
        raise ConflictError(
            f"{unit.distro_package_unit_path} belongs to a package; remove the package instead",
            hint=distro.format_remove_hint("certmesh"),
        )
    if purge or unit.installed is not None:
        guard.require_disabled(ctx)
    steps = build_uninstall_steps(unit) if unit.installed is not None else []
    if unit.installed is not None and path_checks.exists(socket := check_socket.get_file(unit)):
        steps.append(UndoableStep(f"remove {socket}", lambda: check_socket.remove(unit)))
    if purge and path_checks.exists(ctx.home):
        home.check_no_unrelated_files(ctx.home)
        rules = list_rule_files(unit.home) if unit.system else []
        steps += [UndoableStep(f"remove {rule}", rule.unlink) for rule in rules]
        if unit.system and (helper := root_helper.find(ctx.home)):
            steps.append(UndoableStep(f"remove {helper.name}.socket", helper.uninstall))
        steps.append(UndoableStep(f"remove {ctx.home}", lambda: _purge_node_directories(ctx)))
        if not dry_run:
            _confirm_purge(ctx, mesh)
    if not dry_run:
        apply_steps_or_roll_back(steps, ctx.screen.warn)
        site_units.update(ctx.home)
    _print_systemd_unit_change_steps(ctx, "uninstall", unit, steps, dry_run=dry_run)
    return Exit.OK


@service.command(as_owner=False)
@pass_session
def status(ctx: CLIContext) -> int:
    """Show the state of the systemd unit.

    Exits with status 3 unless the unit is installed and active.
    """
    unit = find_installed_systemd_unit(ctx.home)
    if unit is None or unit.installed is None:
        if ctx.json:
            ctx.screen.print_json("service-status", {"installed": False})
        else:
            ctx.screen.line(f"no systemd unit is installed for the node in {ctx.home}")
            ctx.screen.print_note(t"to install one: {ctx.format_command('service install')}")
        return Exit.ATTENTION
    name = unit.timer_file.name if path_checks.exists(unit.timer_file) else unit.name
    properties = get_systemd_unit_state(unit, name)
    fields = {
        "unit": name,
        "file": str(unit.installed),
        "home": str(unit.home),
        "state": properties.get("ActiveState", "unknown"),
        "at_boot": properties.get("UnitFileState", "unknown"),
    }
    if ctx.json:
        ctx.screen.print_json("service-status", {"installed": True, **fields})
    else:
        ctx.screen.print_label_value_pairs(
            [(name.replace("_", " "), value) for name, value in fields.items()]
        )
        if not unit.system and not _is_linger_enabled():
            ctx.screen.print_note(LINGER_HINT)
    return Exit.OK if fields["state"] == "active" else Exit.ATTENTION


def _enter_timer_mode(ctx: CLIContext, every_s: int) -> None:
    """Record the mode before the first run, so that no command takes the node for a stopped one."""
    with switch_to_home_owner_temporarily(ctx.home):
        if not path_checks.exists(ctx.settings_file):
            paths = resolve_node_paths(ctx.settings_file, Settings())
        elif Supervisor(paths := ctx.paths).find_process() is not None:
            return  # the first run after `down` records it
        ensure_private_directory(paths.data)
        record_timer_run_and_interval(paths, every_s)


def _warn_about_programs_outside_system_path(ctx: CLIContext) -> None:
    for hook in ctx.settings.hook if path_checks.exists(ctx.settings_file) else ():
        if problem := find_missing_program(ctx, hook, has_shell_path=False):
            ctx.screen.warn(
                ProblemCode.HOOK_CANNOT_RUN,
                t"hook {hook.name} cannot run: {problem.reason}: {problem.hint}",
                hook.name,
            )


def _print_crontab_line(ctx: CLIContext, every_s: int) -> None:
    line = format_crontab_line(ctx.home, every_s)
    if ctx.json:
        ctx.screen.print_json("service-crontab", {"line": line})
        return
    ctx.screen.print_note(
        t"systemd is not running, so nothing was installed; stop the node with "
        t"{ctx.format_command('down')}, and add this line with crontab -e:"
    )
    ctx.screen.line(line)


def _confirm_purge(ctx: CLIContext, mesh: str) -> None:
    """Confirm a purge. If the node is in a mesh, the user must also enter the mesh name."""
    if path_checks.exists(ctx.settings_file) and path_checks.exists(ctx.paths.membership):
        confirm_mesh_name(ctx, mesh, load_own_membership(ctx).mesh_name)
    ctx.confirm(f"Delete {ctx.home}, including all keys and data?")


def _purge_node_directories(ctx: CLIContext) -> None:
    """Stop the node, which may be running without a unit, and delete its directories."""
    directories = [ctx.home]
    if path_checks.exists(ctx.settings_file):
        stop_node(ctx)
        directories.insert(0, ctx.paths.data)
    for directory in directories:
        if path_checks.exists(directory):
            shutil.rmtree(directory)


def _is_linger_enabled() -> bool:
    """Return whether the user's systemd instance runs without a login session."""
    try:
        argv = ["loginctl", "show-user", str(os.getuid()), "--property=Linger", "--value"]
        return run_system_command(argv).strip() == "yes"
    except MeshError:
        return False


def _print_systemd_unit_change_steps(
    ctx: CLIContext, verb: str, unit: SystemdUnit, steps: Sequence[UndoableStep], *, dry_run: bool
) -> None:
    descriptions = [step.description for step in steps]
    if ctx.json:
        fields = {
            "unit": unit.name,
            "home": str(unit.home),
            "steps": descriptions,
            "changed": bool(descriptions),
            "dry_run": dry_run,
        }
        ctx.screen.print_json(f"service-{verb}", fields)
        return
    for line in descriptions or ["nothing to do"]:
        ctx.screen.line(f"would {line}" if dry_run and descriptions else line)

"""Apply the settings file to a running node."""

import contextlib

import msgspec

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.node import handover, reload_plan, settings_link, supervisord_conf
from broker.cli.node.build_id import compute_build_id
from broker.cli.node.file_ownership import check_process_users_match_settings
from broker.cli.node.supervisor import Supervisor
from broker.cli.terminal.prompt import ask_yes_no
from broker.common.clock import boottime_ms
from broker.common.errors import ConflictError, MeshError
from broker.common.units import Millis
from broker.wire.authority.ca import GetCAInfo
from broker.wire.authority.key_slots import UNATTENDED_SLOT_KINDS
from broker.wire.ids import Service
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.monitoring.sharing import GetSharedSettings, ReloadSettings
from broker.wire.processes.watchdog import get_service_names_for_process_groups

RELOAD_TIMEOUT_MS = 120_000
OPTIONAL_SERVICES = (Service.ACME, Service.NOTIFY)
"""Programs that a setting adds. The reload has succeeded only once they have started."""
REREAD_SECTIONS = frozenset({"acme", "backup", "listen.acme", "notify"})
"""The broker's sections in which every key can be shared, so that it can reread them."""
LOCK_CONFIRMATION = "The broker will restart, and the CA must then be unlocked manually. Continue?"


class ReloadResult(msgspec.Struct, frozen=True):
    """The result of a reload, or of its dry run.

    Attributes:
        stale: Programs restarted because their settings changed.
        reconfigured: Services whose supervisord processes were added, removed or replaced.
        locks_ca: Whether the CA must be unlocked manually afterward.
    """

    stale: tuple[reload_plan.ProgramWithStaleSettings, ...]
    reconfigured: tuple[str, ...] = ()
    locks_ca: bool = False
    dry_run: bool = False


def check_reload_is_possible(ctx: CLIContext, supervisor: Supervisor) -> None:
    """Check that programs can restart one at a time.

    Raises:
        ConflictError: The change needs a restart of the whole node.
        SettingsError: A program that restarts could not read the settings.
    """
    settings_link.check_visible_to_node(ctx.settings_file, supervisor)
    if supervisord_conf.is_supervisord_conf_generated(ctx.paths):
        if supervisor.fetch_build_id() not in {"", compute_build_id()}:
            raise ConflictError(
                "the running version differs from the installed one",
                hint=t"restart the node with: {ctx.format_command('up')}",
            )
        check_process_users_match_settings(supervisor, ctx.settings, ctx.format_command("down"))


def has_share_memory_changed(ctx: CLIContext, supervisor: Supervisor) -> bool:
    """Return whether supervisord itself must restart to apply `pool.share_memory`."""
    sharing = supervisor.fetch_heap_sharing()
    setting = ctx.settings.pool.share_memory
    return sharing is not None and sharing.differs_from_setting(share_memory=setting)


def plan_reload(ctx: CLIContext, supervisor: Supervisor) -> ReloadResult:
    """Plan a reload without changing anything."""
    stale = reload_plan.find_programs_with_stale_settings(supervisor, ctx.paths, ctx.settings)
    stale = tuple(entry for entry in stale if not _can_broker_reread(ctx, entry))
    restarts_broker = any(entry.program.group == reload_plan.BROKER for entry in stale)
    groups = supervisord_conf.find_changed_program_groups(ctx.paths, ctx.settings).difference(
        supervisor.list_removed_ca_only_program_groups()
    )
    return ReloadResult(
        stale,
        get_service_names_for_process_groups(groups),
        locks_ca=restarts_broker and restart_would_lock_ca(ctx.create_api_client()),
        dry_run=True,
    )


def _can_broker_reread(ctx: CLIContext, entry: reload_plan.ProgramWithStaleSettings) -> bool:
    """Return whether `update_broker_settings` spares this program the restart that locks a CA."""
    if entry.program.group != reload_plan.BROKER or ctx.print_request or ctx.node_option:
        return False
    if not entry.sections or not REREAD_SECTIONS.issuperset(entry.sections):
        return False
    try:
        ctx.create_api_client().call(GetSharedSettings())
    except MeshError:
        return False
    return True


def confirm_locking_ca(ctx: CLIContext, plan: ReloadResult) -> bool:
    """Return whether to proceed, asking on a terminal if the reload would lock the CA."""
    return not (plan.locks_ca and ctx.is_interactive) or ask_yes_no(ctx, LOCK_CONFIRMATION)


def apply_reload(ctx: CLIContext, supervisor: Supervisor, plan: ReloadResult) -> ReloadResult:
    """Start, stop and restart programs according to `plan`.

    Raises:
        InternalError: A program did not come back in time.
    """
    restarted = {*(entry.program.group for entry in plan.stale), *plan.reconfigured}
    if reload_plan.BROKER in restarted:
        handover.step_down_if_restart_locks(ctx)
    deadline_ms = Millis(boottime_ms() + ctx.get_timeout_ms_or_default(RELOAD_TIMEOUT_MS))
    update_broker_settings(ctx)
    supervisord_conf.write_supervisord_conf(ctx.paths, ctx.settings)
    is_generated = supervisord_conf.is_supervisord_conf_generated(ctx.paths)
    changed_groups = supervisor.apply_config_changes() if is_generated else ()
    remaining = tuple(entry for entry in plan.stale if entry.program.group not in changed_groups)
    restarter = reload_plan.RollingRestart(supervisor, ctx.create_api_client(), deadline_ms)
    for entry in remaining:
        cause = format_changed_sections(entry) if ctx.verbose else ""
        ctx.screen.print_note(f"restarting {entry.program.name}{cause}")
        restarter.restart(entry.program)
    for program in supervisor.list_programs() or ():
        if program.group in changed_groups and program.service in OPTIONAL_SERVICES:
            restarter.wait_until_program_has_new_pid(msgspec.structs.replace(program, pid=0))
    if has_share_memory_changed(ctx, supervisor):
        ctx.screen.warn(
            ProblemCode.SETTINGS_RESTART_NEEDED,
            t"pool.share_memory takes effect after: {ctx.format_command('restart')}",
        )
    return ReloadResult(
        remaining, get_service_names_for_process_groups(changed_groups), locks_ca=plan.locks_ca
    )


def update_broker_settings(ctx: CLIContext) -> None:
    """Make the broker reread the settings that can be shared, which needs no restart.

    Otherwise it would have the watchdog undo what the caller is about to start or stop. A broker
    that does not answer reads them when it starts.
    """
    if not ctx.print_request and not ctx.node_option:
        with contextlib.suppress(MeshError):
            ctx.create_api_client().call(ReloadSettings(restart=False))


def restart_would_lock_ca(api: APIClient) -> bool:
    """Return whether the CA is unlocked now but has no key slot that unlocks it automatically."""
    try:
        view = api.call(GetCAInfo())
    except MeshError:
        return False  # no CA key on this node, or the broker is not running
    return view.state == "unlocked" and not any(
        slot.kind in UNATTENDED_SLOT_KINDS for slot in view.slots
    )


def format_changed_sections(entry: reload_plan.ProgramWithStaleSettings) -> str:
    return f" ({', '.join(f'[{name}]' for name in entry.sections)})" if entry.sections else ""

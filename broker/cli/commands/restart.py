"""`certmesh restart`: restart this node's programs."""

import click
from msgspec.structs import replace

from broker.cli.commands.up import start_node, stop_for_restart, wait_until_ready
from broker.cli.context import CLIContext
from broker.cli.node import reload, reload_plan
from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.settings_backup import back_up_settings
from broker.common import path_checks
from broker.common.clock import boottime_ms
from broker.common.duration import format_duration
from broker.common.errors import ConflictError, NotFoundError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.heap_sharing import HeapSharing
from broker.common.runtime.unsafe_dirs import reject_dirs_other_users_could_create
from broker.common.settings.loading import load_layers
from broker.wire.monitoring.problems import ProblemCode


@click.command(cls=CommandWithGlobalOptions)
@click.argument("names", nargs=-1, metavar="[PROGRAM]...")
@pass_session
def restart(ctx: CLIContext, *, names: tuple[str, ...]) -> int:
    """Restart the node, or some of its programs.

    A primary keeps its role, unless the restart locks the CA key and a standby is ready. Programs
    restart one at a time, or all together after an upgrade or a change of `pool.share_memory`. A
    stopped node is started. Nothing is stopped if the settings are invalid.
    """
    started_ms = boottime_ms()
    if path_checks.exists(ctx.paths.timer):
        raise ConflictError(
            "this node runs from a timer, so there is nothing to restart",
            hint=t"to run it now: {ctx.format_command('sync')}",
        )
    reject_dirs_other_users_could_create(ctx.paths)
    reload_plan.check_listen_addresses_bindable(load_layers(ctx.settings_file).unshared)
    supervisor = Supervisor(ctx.paths)
    supervisor.resume_if_suspended()
    programs = supervisor.list_programs()
    selected = _select_programs(ctx, programs or (), names)
    restarts_broker = any(program.group == reload_plan.BROKER for program in selected)
    locks_ca = restarts_broker and reload.restart_would_lock_ca(ctx.create_api_client())
    if locks_ca and ctx.is_interactive:
        ctx.confirm(reload.LOCK_CONFIRMATION)
    if programs is not None and _can_keep_node_running(ctx, supervisor, required=bool(names)):
        supervisor.restart_failed_programs()
        running = (
            reload_plan.ProgramWithStaleSettings(program, ()) for program in selected if program.pid
        )
        plan = replace(reload.plan_reload(ctx, supervisor), stale=tuple(running))
        reload.apply_reload(ctx, supervisor, plan)
        # supervisord notices that Python or a library has changed only when it starts a program.
        needs_stop = not names and supervisor.fetch_heap_sharing() is HeapSharing.OUTDATED
    else:
        needs_stop = True
    if needs_stop:
        stop_for_restart(ctx)
        start_node(ctx)
    wait_until_ready(ctx)
    back_up_settings(ctx.settings_file)
    took_s = (boottime_ms() - started_ms) / 1000
    restarted = [program.name for program in selected]
    if ctx.json:
        result = {"restarted": restarted, "ca_locked": locks_ca, "took_s": round(took_s, 3)}
        ctx.screen.print_json_at_end("restart", result)
    else:
        subject = ", ".join(restarted) if names else "node"
        ctx.screen.line(f"{subject} {'re' if programs else ''}started in {format_duration(took_s)}")
    if locks_ca:
        unlock = ctx.format_command("ca unlock")
        ctx.screen.warn(
            ProblemCode.CA_LOCKED,
            t"the CA is now locked; to issue certificates: {unlock}",
        )
    return Exit.OK


def _select_programs(
    ctx: CLIContext, programs: tuple[SupervisedProgram, ...], names: tuple[str, ...]
) -> list[SupervisedProgram]:
    """Return the named programs, or all of certmesh's own, in the order to restart them."""
    own = [
        program
        for program in programs
        if reload_plan.get_settings_sections_for_service(program.service)
    ]
    for name in names:
        if not any(name in (program.name, program.service) for program in own):
            known = ", ".join(sorted({program.service for program in own}))
            raise NotFoundError(
                f"no program named {name} is running on this node",
                hint=f"choose from: {known}" if known else ctx.format_command("up"),
            )
    selected = [p for p in own if not names or p.name in names or p.service in names]
    return sorted(selected, key=reload_plan.get_restart_sort_key)


def _can_keep_node_running(ctx: CLIContext, supervisor: Supervisor, *, required: bool) -> bool:
    try:
        reload.check_reload_is_possible(ctx, supervisor)
    except ConflictError:
        if required:
            raise
        return False
    return required or not reload.has_share_memory_changed(ctx, supervisor)

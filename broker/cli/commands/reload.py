"""`certmesh reload`: apply changes in certmesh.toml to the running processes."""

import click

from broker.cli.context import CLIContext
from broker.cli.node import reload, reload_plan
from broker.cli.node.supervisor import Supervisor
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.common.clock import boottime_ms
from broker.common.duration import format_duration
from broker.common.errors import UnavailableError
from broker.common.runtime.exit_codes import Exit
from broker.common.settings.loading import load_layers
from broker.wire.monitoring.problems import ProblemCode


@click.command(cls=CommandWithGlobalOptions, name="reload")
@click.option("--dry-run", is_flag=True, help="Show what would be restarted, and why.")
@pass_session
def reload_node(ctx: CLIContext, *, dry_run: bool) -> int:
    """Reload the configuration without stopping the node.

    Validates the file, then restarts only the programs whose settings changed, one at a time:
    workers, then listeners, then the broker. --timeout limits the total time (default: 120s).

    Restarting the broker locks a manually unlocked CA. The command warns about this, and asks for
    confirmation on a terminal.
    """
    started_ms = boottime_ms()
    supervisor = Supervisor(ctx.paths)
    supervisor.resume_if_suspended()
    if supervisor.list_programs() is None:
        raise UnavailableError(
            f"the node in {ctx.home} is not running", hint=ctx.format_command("up")
        )
    reload.check_reload_is_possible(ctx, supervisor)
    reload_plan.check_listen_addresses_bindable(load_layers(ctx.settings_file).unshared)
    plan = reload.plan_reload(ctx, supervisor)
    if dry_run:
        _print_reload_result(ctx, plan, 0.0)
        return Exit.OK
    if plan.locks_ca and ctx.is_interactive:
        ctx.confirm(reload.LOCK_CONFIRMATION)
    result = reload.apply_reload(ctx, supervisor, plan)
    _print_reload_result(ctx, result, (boottime_ms() - started_ms) / 1000)
    return Exit.OK


def _print_reload_result(ctx: CLIContext, result: reload.ReloadResult, took_s: float) -> None:
    verb = "would restart" if result.dry_run else "restarted"
    if ctx.json:
        fields = {
            "restarted": [
                {"program": item.program.name, "sections": item.sections} for item in result.stale
            ],
            "taken_over": result.reconfigured,
            "took_s": round(took_s, 3),
            "ca_locked": result.locks_ca,
            "changed": bool(result.stale or result.reconfigured),
            "dry_run": result.dry_run,
        }
        _report_if_ca_locked(ctx, result)
        ctx.screen.print_json("reload", fields)
        return
    if result.reconfigured:
        label = "would start or stop" if result.dry_run else "started or stopped"
        ctx.screen.line(f"{label}: {', '.join(result.reconfigured)}")
    if not result.stale and not result.reconfigured:
        ctx.screen.line("nothing to do: all processes already use the current settings")
    for entry in result.stale:
        ctx.screen.line(f"{verb}: {entry.program.name}{reload.format_changed_sections(entry)}")
    if result.stale and not result.dry_run:
        ctx.screen.line(f"took {format_duration(took_s)}")
    _report_if_ca_locked(ctx, result)


def _report_if_ca_locked(ctx: CLIContext, result: reload.ReloadResult) -> None:
    if result.locks_ca:
        state = "would be locked" if result.dry_run else "is now locked"
        unlock = ctx.format_command("ca unlock")
        ctx.screen.report(ProblemCode.CA_LOCKED, t"the CA {state}; to issue certificates: {unlock}")

"""`certmesh backup schedule`: show or change how often the key holders make backups."""

import click
import msgspec

from broker.cli.context import CLIContext
from broker.cli.node import shared_settings
from broker.cli.options import DURATION, CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common import path_checks
from broker.common.duration import Duration, format_duration_exact


class ScheduleResult(msgspec.Struct, frozen=True):
    """The schedule on this node. `holders` lists the key holders if the mesh was changed."""

    every_ms: int
    keep: int
    changed: bool
    holders: tuple[str, ...]


@click.command(cls=CommandWithGlobalOptions)
@click.option("--every", type=DURATION, help="Time between backups, such as 12h.")
@click.option("--off", is_flag=True, help="Make no scheduled backups.")
@click.option("--keep", type=click.IntRange(1, 1000), help="Number of backups that a host keeps.")
@shared_settings.local_option
@pass_session
def schedule(
    ctx: CLIContext, *, every: Duration | None, off: bool, keep: int | None, local: bool
) -> None:
    """Show or change the backup schedule of all key holders.

    Each key holder writes its backups to its own backup.directory.
    """
    if off and every is not None:
        raise click.UsageError("--off cannot be used with --every")
    interval = "0s" if off else None if every is None else format_duration_exact(every.ms)
    given = {"backup.every": interval, "backup.keep": keep}
    values = {key: value for key, value in given.items() if value is not None}
    outcome = shared_settings.change(ctx, "backup", values, local=local) if values else None
    backup = ctx.settings.backup
    if ctx.json:
        changed, holders = (outcome.changed, outcome.holders) if outcome else (False, ())
        result = ScheduleResult(backup.every.ms, backup.keep, changed, holders)
        ctx.screen.print_json("backup-schedule", to_json_value(result))
        return
    scope = outcome.scope if outcome else "on this host"
    if not path_checks.exists(ctx.paths.authority):
        ctx.screen.line("this host makes no backups, because it is not a key holder")
    elif backup.every.ms:
        interval = format_duration_exact(backup.every.ms)
        ctx.screen.line(
            f"a backup is made every {interval} {scope}, keeping the last {backup.keep}"
        )
    else:
        ctx.screen.line(f"scheduled backups are off {scope}")

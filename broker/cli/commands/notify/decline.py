"""`certmesh notify decline`: record that the mesh needs no alert target."""

import click

from broker.cli.context import CLIContext
from broker.cli.node import shared_settings
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.common import path_checks
from broker.common.errors import ConflictError
from broker.common.sentences import on_host


@click.command(cls=CommandWithGlobalOptions)
@click.option("--undo", is_flag=True, help="Show the reminder again while there is no target.")
@shared_settings.local_option
@pass_session
def decline(ctx: CLIContext, *, undo: bool, local: bool) -> None:
    """Stop the reminder in `status` that nobody would be alerted.

    Use this if you watch the mesh in another way, such as with Prometheus. It applies to every key
    holder. Targets that you have, or add later, still get their alerts.
    """
    ctx.require_settings_file()
    if not path_checks.exists(ctx.paths.authority):
        raise ConflictError(
            "only the primary and the standbys show the reminder; nothing was changed",
            hint=on_host("the primary", "repeat this command"),
        )
    values = {"notify.declined": None if undo else True}
    change = shared_settings.change(ctx, "no-alerts", values, local=local)
    if ctx.json:
        result = {"declined": not undo, "changed": change.changed, "holders": change.holders}
        ctx.screen.print_json("notify-decline", result)
    else:
        ctx.screen.line(f"the reminder about alerts is {'on' if undo else 'off'} {change.scope}")

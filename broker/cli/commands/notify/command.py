"""`certmesh notify`: set up, list and test alerts."""

import click

from broker.cli.commands.notify import reporters as notify_reporters
from broker.cli.commands.notify.decline import decline
from broker.cli.commands.notify.delivery import send_test_notification
from broker.cli.commands.notify.targets import add, remove
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.usage_error import UsageError
from broker.common.clock import wall_clock_s
from broker.common.duration import format_age
from broker.common.errors import NotFoundError
from broker.common.runtime.exit_codes import Exit
from broker.common.settings.notify_targets import OPTION_KEYS
from broker.wire.monitoring.notifications import NotificationsView
from broker.wire.monitoring.reporters import LENT_PREFIX


@click.group(cls=CommandGroup, commands=(add, remove, decline, notify_reporters.reporters))
def notify() -> None:
    """Set up, list and test alerts."""


@notify.command("list")
@click.option(
    "--limit",
    type=click.IntRange(1, 100),
    default=20,
    show_default=True,
    help="Maximum number of notifications to list.",
)
@pass_session
def list_(ctx: CLIContext, *, limit: int) -> None:
    """List recent notifications, and who would report the CA's failure."""
    view = ctx.create_api_client().get(f"/v1/notices?limit={limit}", NotificationsView)
    reporters = notify_reporters.fetch_view(ctx) if view.targets else None
    if ctx.json:
        extra = {"reporters": reporters and to_json_value(reporters)}
        ctx.screen.print_json("notify-list", to_json_value(view) | extra)
        return
    now = wall_clock_s()
    ctx.screen.print_table(
        ("WHEN", "EVENT", "STATE", "SUMMARY", "WAITING FOR"),
        [
            (
                format_age(entry.notice.at, now),
                entry.notice.event,
                entry.state,
                entry.notice.summary,
                entry.last_error or ", ".join(entry.waiting) or "-",
            )
            for entry in view.notices
        ],
    )
    if reporters is not None:
        notify_reporters.print_view(ctx, reporters)
    if lent := [name.removeprefix(LENT_PREFIX) for name in view.targets if LENT_PREFIX in name]:
        ctx.screen.line(f"this host reports a failure of the CA to {', '.join(lent)}")
    if not view.targets:
        ctx.screen.print_note(
            t"no notification targets; see {ctx.format_command('notify add --help')}"
        )


@notify.command()
@click.argument("kind", required=False, type=click.Choice(tuple(OPTION_KEYS)))
@pass_session
def test(ctx: CLIContext, *, kind: str | None) -> int:
    """Send a test notification and wait for delivery. Exits with status 1 if any target fails."""
    try:
        notice_id, results = send_test_notification(ctx, kind or "")
    except NotFoundError as error:
        raise UsageError(t"{error.detail}: {error.marked_hint}") from None
    if ctx.json:
        targets = [to_json_value(result) for result in results]
        ctx.screen.print_json("notify-test", {"notice_id": notice_id, "targets": targets})
    else:
        ctx.screen.print_table(("TARGET", "RESULT"), [(r.target, r.describe()) for r in results])
    return Exit.OK if all(result.taken for result in results) else Exit.FAILED

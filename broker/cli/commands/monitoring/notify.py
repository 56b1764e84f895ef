"""`certmesh notify`: set up, list and test alerts."""

import click

from broker.cli.commands.monitoring.notify_targets import add, remove
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.clock import wall_clock_s
from broker.errors import NotFoundError
from broker.runtime.duration import format_age
from broker.runtime.exit_codes import Exit
from broker.wire.notifications import NotificationOutboxEntry, NotificationsView

TIMEOUT_MARGIN_MS = 5_000
"""Added to the delivery timeout to allow for the broker and the notify worker."""
NOT_ATTEMPTED_MESSAGE = "no delivery attempt yet; is the notify process running?"


@click.group(cls=CommandGroup, commands=(add, remove))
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
    """List recent notifications and their delivery status."""
    view = ctx.create_api_client().get(f"/v1/notices?limit={limit}", NotificationsView)
    if ctx.json:
        ctx.screen.print_json("notify-list", to_json_value(view))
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
    if not view.targets:
        ctx.screen.print_note(
            f"no notification targets; see {ctx.format_command('notify add --help')}"
        )


@notify.command()
@pass_session
def test(ctx: CLIContext) -> int:
    """Send a test notification and wait for delivery. Exits with status 1 if any target fails."""
    timeout_ms = ctx.get_timeout_ms_or_default(ctx.settings.notify.timeout.ms + TIMEOUT_MARGIN_MS)
    try:
        posted = ctx.create_api_client().post("/v1/notices/test", NotificationsView)
    except NotFoundError as error:
        raise click.UsageError(f"{error.detail}: {error.hint}") from None
    notice_id = posted.notices[0].notice.notice_id
    latest = posted.notices[0]

    def poll_notification_delivery() -> NotificationOutboxEntry | None:
        nonlocal latest
        view = ctx.create_api_client().get("/v1/notices?limit=100", NotificationsView)
        latest = next((n for n in view.notices if n.notice.notice_id == notice_id), latest)
        return latest if latest.state != "waiting" or all(latest.errors) else None

    poll_until_result_or_timeout(poll_notification_delivery, timeout_ms)
    reasons = dict(zip(latest.waiting, latest.errors, strict=True))
    failures = {name: reasons[name] or NOT_ATTEMPTED_MESSAGE for name in reasons}
    if ctx.json:
        targets = [
            {"target": name, "taken": name not in failures, "detail": failures.get(name, "")}
            for name in posted.targets
        ]
        ctx.screen.print_json("notify-test", {"notice_id": notice_id, "targets": targets})
    else:
        rows = [
            (n, f"fail: {failures[n]}" if n in failures else "delivered") for n in posted.targets
        ]
        ctx.screen.print_table(("TARGET", "RESULT"), rows)
    return Exit.FAILED if failures else Exit.OK

"""`certmesh events`: show mesh events as text or JSON Lines."""

import select
import sys
from collections.abc import Iterator

import click

from broker.cli.api.event_stream import stream_new_journal_entries
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.clock import boottime_ms
from broker.common.display.audit_text import describe_audit_entry
from broker.common.display.formatting import format_rfc3339
from broker.common.errors import ErrorCode, MeshError
from broker.wire.cluster.audit import AuditLogEntry, AuditView

RECONNECT_DELAY_MS = 1000
EVENT_WIDTH = 26


@click.command(cls=CommandWithGlobalOptions)
@click.option(
    "-f", "--follow", "following", is_flag=True, help="Keep printing new events as they occur."
)
@click.option("--after", type=click.IntRange(0), metavar="N", help="Start after event number N.")
@click.option(
    "--limit", default=20, show_default=True, help="Maximum number of past events to show."
)
@pass_session
def events(ctx: CLIContext, *, following: bool, after: int | None, limit: int) -> None:
    """Show recent events, or follow new ones.

    With --follow, --timeout stops following after that time and exits with status 0.
    """
    start = -1 if after is None else after
    view = ctx.create_api_client().get(f"/v1/audit?after={start}&limit={limit}", AuditView)
    for event in view.rows:
        _print_event(ctx, event)
    if following:
        last_sequence = view.rows[-1].sequence if view.rows else view.head_sequence
        for event in _follow_events(ctx, last_sequence):
            _print_event(ctx, event)


def _follow_events(ctx: CLIContext, after: int) -> Iterator[AuditLogEntry]:
    """Yield new events until `--timeout` expires, or forever if it is not set.

    Reconnects if the node restarts, without skipping or repeating events.
    """
    sleeper = select.poll()
    until_ms = boottime_ms() + ctx.timeout_ms if ctx.timeout_ms else None
    while until_ms is None or boottime_ms() < until_ms:
        try:
            for event in stream_new_journal_entries(
                ctx.paths.api_socket, after, ctx.build_api_unreachable_error(), until_ms
            ):
                after = event.sequence
                yield event
        except MeshError as error:
            if error.code is not ErrorCode.UNAVAILABLE and not error.retryable:
                raise
            ctx.screen.print_note("the node is not responding; retrying")
        sleeper.poll(RECONNECT_DELAY_MS)


def _print_event(ctx: CLIContext, entry: AuditLogEntry) -> None:
    if ctx.json:
        ctx.screen.print_json("event", to_json_value(entry))
    else:
        by = f"  ({entry.actor})" if entry.actor else ""
        event = f"{entry.event:<{EVENT_WIDTH}}"
        ctx.screen.line(f"{format_rfc3339(entry.at)}  {event}  {describe_audit_entry(entry)}{by}")
    sys.stdout.flush()  # do not buffer when writing to a pipe

"""`--dry-run` and `--wait`, which every revoking command has.

A broker ignores fields that it does not know. A dry run therefore sends only reads, and requests
that have had `dry_run` since their first release. Adding that field to a released request would
make an older primary revoke for real.
"""

from typing import Any

import click

from broker.cli.context import CLIContext
from broker.cli.options import DURATION
from broker.common.runtime.exit_codes import Exit

DRY_RUN_OPTION = click.option(
    "--dry-run", is_flag=True, help="Show what would be revoked, and change nothing."
)
WAIT_OPTION = click.option(
    "--wait",
    type=DURATION,
    default="15s",
    metavar="DUR",
    help="Wait up to DUR for the online hosts to enforce it, or else exit with status 8 "
    "(default: 15s).",
)


def finish_dry_run(
    ctx: CLIContext, text: str, schema: str, payload: dict[str, Any], *, would_change: bool = False
) -> int:
    """Print the plan as text or JSON, and return the exit status."""
    if ctx.json:
        ctx.screen.print_json(schema, payload | {"changed": would_change, "dry_run": True})
    else:
        ctx.screen.line(text)
    return Exit.OK


def describe_plan(subject: str, *, is_done: bool) -> str:
    return f"{'already revoked' if is_done else 'would revoke'} {subject}"

"""`--dry-run` and `--wait`, which every revoking command has.

A broker ignores fields that it does not know. A dry run therefore sends only reads, and requests
that have had `dry_run` since their first release. Adding that field to a released request would
make an older primary revoke for real.
"""

from collections.abc import Iterable
from typing import Any

import click

from broker.cli.context import CLIContext
from broker.cli.options import DURATION
from broker.cli.revocation.enforcement import Verifier
from broker.common.duration import Duration
from broker.common.runtime.exit_codes import Exit

_WAIT_HELP = "Wait up to DUR for the online hosts to enforce it, or else exit with status 8"
DRY_RUN_OPTION = click.option(
    "--dry-run", is_flag=True, help="Show what would be revoked, and change nothing."
)
WAIT_OPTION = click.option("--wait", type=DURATION, metavar="DUR", help=f"{_WAIT_HELP}.")
DEFAULT_WAIT_OPTION = click.option(
    "--wait", type=DURATION, default="15s", metavar="DUR", help=f"{_WAIT_HELP} (default: 15s)."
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


def get_wait_ms(wait: Duration | None) -> int | None:
    return None if wait is None else wait.ms


def get_exit_status(
    report: dict[str, Any], verifiers: Iterable[Verifier], wait: Duration | None
) -> int:
    """Judge the result of `Report.finish`. A verifier without a report has confirmed nothing."""
    if wait is None:
        return Exit.OK
    parts = report["enforcement"]
    reaches = [parts[verifier] for verifier in verifiers]
    if parts["key_holders"]:  # the report adds them for a device with dashboard access
        reaches.append(parts["key_holders"])
    is_pending = any(one is None or _is_unenforced(one) for one in reaches)
    return Exit.WAITING if is_pending else Exit.OK


def _is_unenforced(reach: dict[str, Any]) -> bool:
    return bool(reach["lacking"] or reach["ignoring"])

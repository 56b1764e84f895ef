"""`certmesh open`: print a single-use dashboard login link."""

import os
import sys
from typing import get_args
from urllib.parse import urlsplit

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.output import draw_qr
from broker.display.duration import format_duration
from broker.errors import MeshError
from broker.wire import console_api, operator_names
from broker.wire.ids import Scope
from broker.wire.policy import GetPolicy
from broker.wire.problems import ProblemCode

SCOPES: tuple[Scope, ...] = get_args(Scope)


@click.command("open", cls=CommandWithGlobalOptions)
@click.option(
    "--scope",
    "scopes",
    type=click.Choice(SCOPES),
    multiple=True,
    default=("admin",),
    show_default=True,
    help="Scope of the session; use read for read-only access. Repeatable.",
)
@click.option(
    "--https",
    is_flag=True,
    help="Make the dashboard reachable from other devices over HTTPS, until you log out.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    help=f"Port for --https (default: {console_api.DEFAULT_DASHBOARD_HTTPS_PORT}).",
)
@click.option(
    "--qr/--no-qr", default=None, help="Print a QR code (default: with --https, on a terminal)."
)
@pass_session
def open_(
    ctx: CLIContext, *, scopes: tuple[Scope, ...], https: bool, port: int | None, qr: bool | None
) -> None:
    """Print a single-use login link for the dashboard.

    The link works only on this machine. To log in from a phone, add --https and scan the QR code.
    """
    if port and not https:
        raise click.UsageError("--port requires --https")
    body = console_api.OpenDashboardSessionBody(scopes, https, port or 0)
    link = ctx.create_api_client().post("/v1/dashboard/open", console_api.DashboardLoginLink, body)
    if ctx.json:
        ctx.screen.print_json("open", to_json_value(link))
        return
    ctx.screen.line(link.url)
    if (https and sys.stdout.isatty()) if qr is None else qr:
        draw_qr(link.url, sys.stdout)
    ctx.screen.print_note(
        f"single-use link for {link.operator}, valid for {format_duration(link.ttl_s)}"
    )
    if not operator_names.is_identified_person(link.operator) and _is_operator_name_required(ctx):
        ctx.screen.warn(
            ProblemCode.OPERATOR_UNNAMED,
            "no operator name is set; to make changes, use "
            f"{ctx.format_command('open --operator NAME')}",
        )
    if https:
        ctx.screen.print_note(
            f"if the device warns about the certificate, install the root first: "
            f"{ctx.format_command('trust page')}"
        )
    elif os.environ.get("SSH_CONNECTION"):
        local_port = urlsplit(link.url).port
        ctx.screen.print_note(
            f"from another machine, use {ctx.format_command('open --https')}, or forward the port:"
            f"  ssh -L {local_port}:127.0.0.1:{local_port} HOST"
        )


def _is_operator_name_required(ctx: CLIContext) -> bool:
    try:
        return ctx.create_api_client().call(GetPolicy()).policy.operator_required
    except MeshError:
        return False  # a plain member has no policy, and no changes that need a name

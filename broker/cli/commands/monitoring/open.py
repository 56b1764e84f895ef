"""`certmesh open`: print a single-use dashboard login link."""

import os
from typing import get_args
from urllib.parse import urlsplit

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.errors import MeshError
from broker.runtime.duration import format_duration
from broker.wire.console_api import DashboardLoginLink, OpenDashboardSessionBody
from broker.wire.operator_names import is_operator_an_identified_person
from broker.wire.policy import PolicyView
from broker.wire.tokens import Scope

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
@pass_session
def open_(ctx: CLIContext, *, scopes: tuple[Scope, ...]) -> None:
    """Print a single-use login link for the dashboard.

    Starts the dashboard listener if it is disabled.
    """
    body = OpenDashboardSessionBody(scopes=scopes)
    link = ctx.create_api_client().post("/v1/dashboard/open", DashboardLoginLink, body)
    if ctx.json:
        ctx.screen.print_json("open", to_json_value(link))
        return
    ctx.screen.line(link.url)
    ctx.screen.print_note(
        f"single-use link for {link.operator}, valid for {format_duration(link.ttl_s)}"
    )
    if not is_operator_an_identified_person(link.operator) and _requires_operator_name(ctx):
        ctx.screen.warn(
            "no operator name is set; to make changes, use "
            f"{ctx.format_command('open --operator NAME')}"
        )
    if os.environ.get("SSH_CONNECTION"):
        port = urlsplit(link.url).port
        ctx.screen.print_note(
            f"first forward the port from your own machine:  ssh -L {port}:127.0.0.1:{port} HOST"
        )


def _requires_operator_name(ctx: CLIContext) -> bool:
    try:
        return ctx.create_api_client().get("/v1/ca/policy", PolicyView).policy.operator_required
    except MeshError:
        return False  # a member has no policy, and its dashboard makes no such changes

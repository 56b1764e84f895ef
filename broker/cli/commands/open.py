"""`certmesh open`: print a single-use dashboard login link."""

import os
import sys
from typing import get_args
from urllib.parse import urlsplit

import click

from broker.cli.context import CLIContext
from broker.cli.node import named_url
from broker.cli.node.service_dns import ServiceAddresses, find_notes, list_own_addresses
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal import qr_code
from broker.cli.terminal.json_output import to_json_value
from broker.common import rehearsal
from broker.common.duration import format_duration
from broker.common.errors import MeshError
from broker.common.sentences import Sentence
from broker.wire import console_api
from broker.wire.authority.policy import GetPolicy
from broker.wire.ids import Scope
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people import operator_names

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
    "--https/--no-https",
    default=None,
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
    ctx: CLIContext,
    *,
    scopes: tuple[Scope, ...],
    https: bool | None,
    port: int | None,
    qr: bool | None,
) -> None:
    """Print a single-use login link for the dashboard.

    The link works only on this machine. To log in from a phone, add --https and scan the QR code.
    At the terminal of a machine without a desktop, the command offers to do that.
    """
    if port and not https:
        raise click.UsageError("--port requires --https")
    if https is None:
        https = _choose_https(ctx)
    body = console_api.OpenDashboardSessionBody(scopes, https, port or 0)
    link = ctx.create_api_client().post("/v1/dashboard/open", console_api.DashboardLoginLink, body)
    if ctx.json:
        ctx.screen.print_json("open", to_json_value(link))
        return
    ctx.screen.line(named_url.prefer_host_domain(ctx, link.url) if https else link.url)
    if (https and sys.stdout.isatty()) if qr is None else qr:
        ctx.screen.draw_qr(link.url, sys.stdout)
        ctx.screen.print_note(qr_code.ANDROID_NOTE)
    ctx.screen.print_note(
        f"single-use link for {link.operator}, valid for {format_duration(link.ttl_s)}"
    )
    if not operator_names.is_identified_person(link.operator) and _is_operator_name_required(ctx):
        ctx.screen.warn(
            ProblemCode.OPERATOR_UNNAMED,
            t"no operator name is set; to make changes, use "
            t"{ctx.format_command('open --operator NAME')}",
        )
    if https:
        _print_https_notes(ctx, link.url)
    elif _is_headless():
        _print_forwarding_note(ctx, link.url)


def _is_headless() -> bool:
    """Return whether the user's browser is elsewhere. sudo keeps only DISPLAY."""
    has_desktop = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    return bool(os.environ.get("SSH_CONNECTION")) or not has_desktop


def _is_at_terminal(ctx: CLIContext) -> bool:
    return ctx.is_interactive and sys.stdout.isatty() and not ctx.json


def _choose_https(ctx: CLIContext) -> bool:
    """Give a person a link for their own machine, but never open a port without asking."""
    if not (_is_at_terminal(ctx) and _is_headless() and list_own_addresses(ctx.settings)):
        return False
    if rehearsal.is_marked(ctx.home):
        return False
    if ctx.settings.listen.dashboard_https:
        return True
    port = console_api.DEFAULT_DASHBOARD_HTTPS_PORT
    question = f"Open port {port} until you log out, so that the link works on another machine?"
    return not ctx.yes and click.confirm(question, default=True, err=True)


def _print_https_notes(ctx: CLIContext, url: str) -> None:
    """The link has a name if the host's certificate lacks its current address."""
    server = ServiceAddresses((urlsplit(url).hostname or "",), (), list_own_addresses(ctx.settings))
    for note in find_notes([server]):
        ctx.screen.print_note(t"{note.detail}; {note.hint}")
    ctx.screen.print_note(
        t"if the device warns about the certificate, install the root first: "
        t"{ctx.format_command('trust page')}"
    )


def _print_forwarding_note(ctx: CLIContext, url: str) -> None:
    target = urlsplit(url)
    host = next(iter(list_own_addresses(ctx.settings)), "HOST")
    https = (
        ""
        if rehearsal.is_marked(ctx.home)
        else Sentence(t"use {ctx.format_command('open --https')}, or ")
    )
    ctx.screen.print_note(
        t"from another machine, {https}forward the port:  ssh -L {target.port}:{target.netloc} "
        t"{host}"
    )


def _is_operator_name_required(ctx: CLIContext) -> bool:
    try:
        return ctx.create_api_client().call(GetPolicy()).policy.operator_required
    except MeshError:
        return False  # a plain member has no policy, and no changes that need a name

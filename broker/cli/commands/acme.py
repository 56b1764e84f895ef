"""`certmesh acme`: turn the ACME endpoint on or off, and show its DNS records."""

from contextlib import suppress

import click

from broker.cli.acme.dns_check import find_ca_dns_problems
from broker.cli.context import CLIContext
from broker.cli.node import shared_settings
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.node.supervisor import Supervisor
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.common.display import dns_records, login_text
from broker.common.display.acme_address import DEFAULT_ACME_PORT, get_ca_address
from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.common.settings.advertised_addresses import split_host_and_port
from broker.wire.certificates.acme import ACMEEndpointsView, GetACMEEndpoints
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.people.login import GetLogin

OPEN_TIMEOUT_MS = 10_000


@click.group(cls=CommandGroup)
def acme() -> None:
    """Enable, disable or inspect the ACME endpoint."""


@acme.command()
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    help=f"Port to listen on (default: {DEFAULT_ACME_PORT}).",
)
@click.option(
    "--mode",
    type=click.Choice(("invited", "approved", "open")),
    help="Accept only invited clients, also those that an operator approves, or any client that "
    "passes a challenge.",
)
@shared_settings.local_option
@pass_session
def enable(ctx: CLIContext, *, port: int | None, mode: str | None, local: bool) -> int:
    """Serve ACME on every key holder.

    This includes standbys that are added later. Exits with status 3 if the port does not open on
    this host.
    """
    ctx.require_settings_file()
    if Supervisor(ctx.paths).list_programs() is not None:
        _fetch_acme_endpoints(ctx)  # fails on a node without the CA key
    address = shared_settings.choose_listen_address(
        ctx, "acme", port, DEFAULT_ACME_PORT, local=local
    )
    values = {"listen.acme": address} | ({"acme.mode": mode} if mode else {})
    change = shared_settings.change(ctx, "acme", values, local=local)
    is_running = change.is_running
    is_serving = is_running and _wait_until_open(ctx, address)
    if ctx.json:
        result = {"listen": address, "changed": change.changed, "serving": is_serving}
        ctx.screen.print_json("acme-enable", result | {"holders": change.holders})
    elif is_serving:
        _print_acme_enable_result(ctx, _fetch_acme_endpoints(ctx), change)
    elif not is_running:
        ctx.screen.line(f"ACME is enabled on {address}")
    return Exit.ATTENTION if is_running and not is_serving else Exit.OK


def ensure_listening(ctx: CLIContext) -> bool:
    """Enable the endpoint on every key holder, and return whether it is open on this node."""
    address = shared_settings.choose_listen_address(
        ctx, "acme", None, DEFAULT_ACME_PORT, local=False
    )
    change = shared_settings.change(ctx, "acme", {"listen.acme": address}, local=False)
    if change.changed:
        port = split_host_and_port(address)[1]
        ctx.screen.print_note(f"enabled ACME {change.scope}; open TCP port {port} in any firewall")
    return _wait_until_open(ctx, address)


def _wait_until_open(ctx: CLIContext, address: str) -> bool:
    if poll_until_result_or_timeout(
        lambda: accepts_tcp_connections(address) or None, OPEN_TIMEOUT_MS
    ):
        return True
    ctx.screen.warn(
        ProblemCode.LISTENER_DOWN,
        t"nothing is listening on {address}; see {ctx.format_command('logs acme')}",
    )
    return False


def _print_acme_enable_result(
    ctx: CLIContext, endpoint: ACMEEndpointsView, change: shared_settings.SharedSettingsChange
) -> None:
    _print_endpoint_summary(ctx, endpoint)
    ctx.screen.print_note(f"open TCP port {endpoint.port} in any firewall {change.scope}")
    invite = ctx.format_command("device invite LABEL --name NAME --for caddy")
    ctx.screen.print_note(t"to set up a client: {invite}")


@acme.command()
@shared_settings.local_option
@pass_session
def disable(ctx: CLIContext, *, local: bool) -> None:
    """Stop serving ACME on every key holder.

    Accounts and certificates stay valid, but clients cannot renew and people cannot sign in.
    """
    change = shared_settings.change(ctx, "acme", {"listen.acme": None}, local=local)
    with suppress(MeshError):  # the node may be stopped
        if ctx.create_api_client().call(GetLogin()).config is not None:
            ctx.screen.warn(ProblemCode.LOGIN_PORT_CLOSED, login_text.PORT_CLOSED)
    if ctx.json:
        result = {"listen": "", "changed": change.changed, "serving": False}
        ctx.screen.print_json("acme-disable", result | {"holders": change.holders})
    else:
        ctx.screen.line(f"ACME is {'' if change.changed else 'already '}disabled {change.scope}")


@acme.command()
@pass_session
def show(ctx: CLIContext) -> None:
    """Show the ACME directory URL and required DNS records.

    Also shows which clients may order certificates.
    """
    endpoint = _fetch_acme_endpoints(ctx)
    address = get_ca_address(endpoint)
    if ctx.json:
        payload = to_json_value(endpoint) | {
            "directory": address.directory_url,
            "records": dns_records.build_snippets(address.records) if address.name else {},
        }
        ctx.screen.print_json_at_end("acme-show", payload)
    else:
        _print_endpoint_summary(ctx, endpoint)
        if address.name:
            ctx.screen.line()
            ctx.screen.line(f"{address.name} must resolve to every CA host. Add these DNS records:")
            ctx.screen.line()
            ctx.screen.print_multiline(dns_records.format_snippets(address.records))
    if not endpoint.port:
        ctx.screen.report(
            ProblemCode.ACME_DISABLED,
            t"to enable ACME: {ctx.format_command('acme enable')}",
        )
    elif not endpoint.named and not endpoint.url:
        ctx.screen.report(
            ProblemCode.ACME_NAME_MISSING,
            t"this host's certificate does not include {address.name or 'the name of the CA'}: "
            t"{ctx.format_command('cert renew')}",
        )
    for detail, remedy, _ in () if ctx.json else find_ca_dns_problems(endpoint):
        ctx.screen.warn(ProblemCode.ACME_DNS, t"{detail}: {remedy}")


def _fetch_acme_endpoints(ctx: CLIContext) -> ACMEEndpointsView:
    return ctx.create_api_client().call(GetACMEEndpoints())


def _print_endpoint_summary(ctx: CLIContext, endpoint: ACMEEndpointsView) -> None:
    accepts = "invited clients"
    if endpoint.open_to_all:
        accepts += ", and any client that passes a challenge for an unused name"
    elif not endpoint.invited:
        accepts += ", and others after an operator approves their names"
    state = f"listening on port {endpoint.port}" if endpoint.port else "disabled on this host"
    ctx.screen.print_label_value_pairs(
        (
            ("directory", get_ca_address(endpoint).directory_url),
            ("endpoint", state),
            ("accepts", accepts),
            ("CA hosts", ", ".join(holder.host for holder in endpoint.holders)),
        )
    )

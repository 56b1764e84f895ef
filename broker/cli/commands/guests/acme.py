"""`certmesh acme`: show the ACME endpoint and its DNS records."""

import click

from broker.cli.acme.dns_check import find_ca_dns_problems
from broker.cli.context import CLIContext
from broker.cli.options import CommandGroup, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.runtime.acme_address import DEFAULT_ACME_PORT, get_ca_address, iter_dns_config_snippets
from broker.wire.acme import ACMEEndpointsView


@click.group(cls=CommandGroup)
def acme() -> None:
    """Inspect the ACME endpoint."""


@acme.command()
@pass_session
def show(ctx: CLIContext) -> None:
    """Show the ACME directory URL and required DNS records.

    Also shows which clients may order certificates.
    """
    endpoint = ctx.create_api_client().get("/v1/acme", ACMEEndpointsView)
    address = get_ca_address(endpoint)
    if ctx.json:
        payload = to_json_value(endpoint) | {
            "directory": address.directory_url,
            "records": dict(iter_dns_config_snippets(address)),
        }
        ctx.screen.print_json("acme-show", payload)
        return
    invited = "invited clients"
    others = "" if endpoint.invited else ", and others after an operator approves their names"
    ctx.screen.print_label_value_pairs(
        (
            ("directory", address.directory_url),
            (
                "endpoint",
                f"listening on port {endpoint.port}" if endpoint.port else "disabled on this node",
            ),
            ("accepts", f"{invited}{others}"),
            ("CA nodes", ", ".join(holder.host for holder in endpoint.holders)),
        )
    )
    if address.name:
        ctx.screen.line()
        ctx.screen.line(f"{address.name} must resolve to every CA node. Add these DNS records:")
        for server_type, lines in iter_dns_config_snippets(address):
            ctx.screen.line()
            ctx.screen.line(f"# {server_type}")
            ctx.screen.print_multiline("\n".join(lines))
    if not endpoint.port:
        ctx.screen.warn(
            f'to enable ACME, set acme = "0.0.0.0:{DEFAULT_ACME_PORT}" under [listen], then run '
            f"{ctx.format_command('reload')}; repeat on each standby"
        )
    elif not endpoint.named:
        ctx.screen.warn(
            f"this node's certificate does not include {address.name or 'the name of the CA'}: "
            f"{ctx.format_command('cert renew')}"
        )
    for detail, remedy in find_ca_dns_problems(endpoint):
        ctx.screen.warn(f"{detail}: {remedy}")

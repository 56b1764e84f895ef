"""`certmesh guest invite`: create EAB credentials and a configuration for an ACME client."""

import click

from broker.cli.api.client import quote_path_segment
from broker.cli.commands.guests.output import below_option, format_granted_names
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.runtime.acme_address import DEFAULT_ACME_PORT, get_ca_address
from broker.runtime.acme_client_configs import CLIENTS, ACMEClientSetup, render_client_config
from broker.wire.acme import GuestEABCredentials, GuestInvitationBody

PLACEHOLDER_LABEL = "NAME"


@click.command(cls=CommandWithGlobalOptions)
@click.argument("label")
@click.option(
    "--name",
    "names",
    multiple=True,
    metavar="NAME",
    help="Allow this DNS name, wildcard (*.DOMAIN) or IP address. Repeatable.",
)
@below_option
@click.option(
    "--for",
    "client",
    type=click.Choice(tuple(CLIENTS)),
    help="Print a complete configuration for this ACME client.",
)
@pass_session
def invite(
    ctx: CLIContext,
    *,
    label: str,
    names: tuple[str, ...],
    domains: tuple[str, ...],
    client: str | None,
) -> None:
    """Create credentials for an ACME client.

    Prints the external account binding (EAB) key for the guest LABEL. A new guest needs at least
    one name or domain; for an existing guest, they are added. Repeating the command prints the same
    key, which is valid until the guest is revoked.
    """
    invitation = ctx.create_api_client().post(
        f"/v1/guests/{quote_path_segment(label)}/invitation",
        GuestEABCredentials,
        GuestInvitationBody(names, domains),
    )
    address = get_ca_address(invitation.door)
    if ctx.json:
        payload = to_json_value(invitation) | {"directory": address.directory_url}
        del payload["door"]
        ctx.screen.print_json("guest-invite", payload)
        return
    if client is not None:
        # With only a domain grant, the client chooses the names, so show a placeholder.
        config_names = invitation.names or tuple(
            f"{PLACEHOLDER_LABEL}.{domain}" for domain in invitation.below[:1]
        )
        setup = ACMEClientSetup(
            address, invitation.door.mesh, config_names, invitation.kid, invitation.key
        )
        ctx.screen.print_multiline(render_client_config(client, setup))
        if not invitation.names:
            ctx.screen.print_note(
                f"replace {config_names[0]} with a name that resolves to the client"
            )
    else:
        ctx.screen.print_label_value_pairs(
            (
                ("directory", address.directory_url),
                ("key id", invitation.kid),
                ("key", invitation.key),
                ("names", ", ".join(format_granted_names(invitation.names, invitation.below))),
            )
        )
        ctx.screen.print_note(f"for a complete configuration, add --for {'|'.join(CLIENTS)}")
    ctx.screen.print_note(
        f"to revoke this key: {ctx.format_command(f'guest revoke {invitation.label}')}"
    )
    if not invitation.door.port:
        ctx.screen.warn(
            f'ACME is disabled on this node: set acme = "0.0.0.0:{DEFAULT_ACME_PORT}" under '
            "[listen] on "
            f"each CA node, then run {ctx.format_command('reload')}"
        )

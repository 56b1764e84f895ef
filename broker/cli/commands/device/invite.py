"""`certmesh device invite`: create EAB credentials and a configuration for an ACME client."""

import shlex
from functools import partial
from pathlib import Path

import click

from broker.cli.commands.access import owner_option
from broker.cli.commands.device.output import (
    below_option,
    format_granted_names,
    resolve_output_paths,
    write_certificate_output_files,
)
from broker.cli.commands.device.probe import add_or_suggest_probes, guest_probe_option
from broker.cli.context import CLIContext
from broker.cli.file_extensions import require_format_fits
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.certfiles.output_file import OutputFile
from broker.common.display import acme_client_configs, wildcards
from broker.common.display.acme_address import get_ca_address
from broker.common.display.acme_client_configs import params
from broker.common.errors import ConflictError
from broker.wire.certificates.acme import CreateGuestEABCredentials
from broker.wire.monitoring.problems import ProblemCode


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
    type=click.Choice(tuple(acme_client_configs.CLIENTS)),
    help="Print a complete configuration for this ACME client.",
)
@click.option(
    "-o",
    "--output",
    default="",
    metavar="FILE",
    help="Write that configuration to a private file, to keep the key out of shell histories.",
)
@guest_probe_option
@owner_option
@pass_session
def invite(
    ctx: CLIContext,
    *,
    label: str,
    names: tuple[str, ...],
    domains: tuple[str, ...],
    client: str | None,
    output: str,
    probes: tuple[str, ...],
    owner: str,
) -> int:
    """Create credentials for an ACME client.

    Prints the external account binding (EAB) key for the device LABEL. A new one needs at least
    one name or domain; for an existing one, they are added. Repeating the command prints the same
    key, which is valid until the device is revoked.
    """
    if output and client is None:
        raise click.UsageError("--output requires --for CLIENT")
    require_format_fits(output, "text")
    paths = resolve_output_paths(output, label, ("",)) if output else ()
    invitation = ctx.create_api_client().call(
        CreateGuestEABCredentials(label, names, below=domains, person=owner)
    )
    address = get_ca_address(invitation.door)
    setup = params.build_params(invitation)
    if (
        client is not None
        and acme_client_configs.list_unorderable_names(client, setup.names) == setup.names
    ):
        raise ConflictError(
            f"{invitation.label} is invited, but {client} cannot order {', '.join(setup.names)}",
            hint="repeat the command with --name and a plain DNS name, or use another client",
        )
    if client is not None and paths:
        content = acme_client_configs.render_client_file(client, setup).encode()
        write_certificate_output_files(paths, [OutputFile("", content, is_secret=True)])
    ctx.screen.report_all((*invitation.problems, *wildcards.check_credentials(invitation)))
    newest_first = sorted(invitation.names, key=lambda name: name not in map(str.lower, names))
    finish = partial(add_or_suggest_probes, ctx, label, probes, newest_first, "unverified")
    if ctx.json:
        payload = to_json_value(invitation) | {"directory": address.directory_url}
        del payload["door"]
        _report_if_acme_disabled(ctx, invitation.door.port)
        ctx.screen.print_json("guest-invite", payload)
        return finish()
    if client is not None:
        _print_acme_client_config(ctx, client, setup, paths)
    else:
        ctx.screen.print_label_value_pairs(
            (
                ("directory", address.directory_url),
                ("key id", invitation.kid),
                ("key", invitation.key),
                ("names", ", ".join(format_granted_names(invitation.names, invitation.below))),
            )
        )
        ctx.screen.print_note(
            f"for a complete configuration, add --for {'|'.join(acme_client_configs.CLIENTS)}"
        )
    if ctx.verbose:
        command = ctx.format_command(f"device revoke {invitation.label}")
        ctx.screen.print_note(t"to revoke this key: {command}")
    _report_if_acme_disabled(ctx, invitation.door.port)
    return finish()


def _print_acme_client_config(
    ctx: CLIContext,
    client: str,
    setup: params.ACMEClientConfigParams,
    paths: tuple[Path, ...],
) -> None:
    """Print the configuration, or what to do with the file that it was written to."""
    if not paths:
        ctx.screen.print_multiline(acme_client_configs.render_client_config(client, setup))
        ctx.screen.print_note(
            "this contains the key; to keep it out of a shell history, use -o FILE"
        )
    else:
        ctx.screen.line(f"wrote {paths[0]}")
        shell = "sh" if client in acme_client_configs.USER_SHELL_CLIENTS else "sudo sh"
        action = f"run {shell} {shlex.quote(paths[0].name)}"
        if client in acme_client_configs.NON_SHELL_CLIENTS:
            action = "follow the comments in it"
        ctx.screen.print_note(f"copy it to the client, {action}, then delete both copies")
    if setup.names[0].startswith(f"{params.PLACEHOLDER_LABEL}."):
        ctx.screen.print_note(f"replace {setup.names[0]} with a name that resolves to the client")


def _report_if_acme_disabled(ctx: CLIContext, port: int) -> None:
    if not port:
        command = ctx.format_command("acme enable")
        ctx.screen.report(
            ProblemCode.ACME_DISABLED,
            t"ACME is disabled on this host; to enable it: {command}",
        )

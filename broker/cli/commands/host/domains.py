"""Grant, withdraw and show the domains in which a host takes service names without an approval."""

from collections.abc import Sequence

import click
from msgspec.structs import replace

from broker.cli.context import CLIContext
from broker.wire.hosts.roster import DOMAINS_MAX, ChangeMemberDomains, MemberDomains


def _check_count(
    _ctx: click.Context, _param: click.Parameter, domains: tuple[str, ...]
) -> tuple[str, ...]:
    if len(domains) > DOMAINS_MAX:
        raise click.BadParameter(f"can be given at most {DOMAINS_MAX} times")
    return domains


BELOW_OPTION = click.option(
    "--below",
    multiple=True,
    metavar="DOMAIN",
    callback=_check_count,
    help="Let HOST take unused service names directly below DOMAIN without an approval. "
    "Repeatable.",
)
REMOVE_BELOW_OPTION = click.option(
    "--remove-below",
    multiple=True,
    metavar="DOMAIN",
    callback=_check_count,
    help="Withdraw such a domain. The names that HOST took stay. Repeatable.",
)


def confirm_risk(ctx: CLIContext, host: str, domains: Sequence[str]) -> None:
    """State the risk of a grant, even with `--yes`, and ask."""
    listed = " and ".join(domains)
    ctx.screen.print_note(
        f"whoever controls {host} can then get a trusted certificate for any name directly below "
        f"{listed} that the mesh does not know, and pose as a printer or router with that name"
    )
    ctx.screen.print_note(
        "only the alert name.taken would tell you, if you have set up alerts; register such "
        "machines as devices, unless only applications have names there"
    )
    ctx.confirm(f"Let {host} take names below {listed} without an approval?")


def plan(ctx: CLIContext, request: ChangeMemberDomains) -> None:
    """Check a change, and ask if it grants anything."""
    if request.below and not request.dry_run and not ctx.print_request:
        preview = ctx.create_api_client().call(replace(request, dry_run=True))
        if preview.granted:
            confirm_risk(ctx, preview.host, preview.granted)


def print_withdrawals(ctx: CLIContext, request: ChangeMemberDomains, result: MemberDomains) -> None:
    verb = "would no longer take" if request.dry_run else "no longer takes"
    for one in result.withdrawn:
        ctx.screen.line(f"{result.host} {verb} names below {one.domain}")
        if one.names:
            command = ctx.format_command(f"cert revoke SERVICE@{result.host}")
            ctx.screen.line(t"it keeps {', '.join(one.names)}; to end a service: {command}")
    if request.remove_below and not result.withdrawn:
        ctx.screen.print_note(f"{result.host} had no grant of {', '.join(request.remove_below)}")

"""`certmesh invite`: manage single-use invites, each bound to one host name."""

import sys
from collections.abc import Iterable, Iterator

import click

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.node.options import warn_about_bridge_network
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.terminal.arguments import HOST, resolve_id_from_prefix_or_host
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.output import draw_qr
from broker.clock import wall_clock_s
from broker.display.duration import Duration, format_due_in
from broker.display.formatting import format_rfc3339, short_id
from broker.host.addresses import LOOPBACK, is_local_address
from broker.settings.advertised_addresses import split_host_and_port
from broker.wire.console_api import CreateInviteBody, InviteCreated
from broker.wire.enrollment import InviteListView, RevokeInvite
from broker.wire.node import GetNode

ID_LENGTH = 64
"""Length of a full invite ID, which is longer than any host name without a dot.

A full ID skips the lookup in the list of recent invites, so even very old invites can be revoked.
"""


@click.group(cls=CommandGroup)
def invite() -> None:
    """Create, list and revoke single-use invites."""


@invite.command()
@click.argument("host", type=HOST)
@click.option(
    "--lifetime",
    "--ttl",
    "ttl",
    type=DURATION,
    help="How long the invite is valid (default: the node's setting).",
)
@click.option(
    "--name",
    "--san",
    "san",
    multiple=True,
    metavar="NAME",
    help="Allow this extra name. Repeatable.",
)
@click.option(
    "--rejoin",
    is_flag=True,
    help="Re-enroll HOST if it is already a member, such as after disk loss.",
)
@click.option("--qr", is_flag=True, help="Also print the invite as a QR code on stderr.")
@pass_session
def create(
    ctx: CLIContext,
    *,
    host: str,
    ttl: Duration | None,
    san: tuple[str, ...],
    rejoin: bool,
    qr: bool,
) -> None:
    """Create an invite for HOST. The invite is shown only once.

    If HOST is already a member, no invite is printed. Running `join ''` on that host then confirms
    its membership.
    """
    if ttl is not None and not ttl.s:
        raise click.BadParameter("must be greater than zero", param_hint="--lifetime")
    params = CreateInviteBody(host=host, sans=san, ttl_s=ttl.s if ttl else 0, rejoin=rejoin)
    api = ctx.create_api_client()
    created = ctx.unless_done(lambda: api.post("/v1/invites", InviteCreated, params))
    if created is None:
        if ctx.json:
            ctx.screen.print_json(
                "invite-create", to_json_value(_build_empty_invite_for_member(api, params))
            )
        return
    if ctx.json:
        ctx.screen.print_json("invite-create", to_json_value(created))
        return
    ctx.screen.line(created.invite)
    if qr:
        draw_qr(created.invite, sys.stderr)
    ctx.screen.print_note(
        f"single-use invite for {created.host}, valid until {format_rfc3339(created.expires_at)}"
    )
    if rejoin:
        ctx.screen.print_note(
            "the host that uses this invite replaces the existing member with that name"
        )
    ctx.screen.print_note("on the new host, run:  sudo certmesh join 'INVITE'")
    for warning in iter_reachability_warnings(created.places):
        ctx.screen.print_note(warning)
    warn_about_bridge_network(ctx)


def _build_empty_invite_for_member(api: APIClient, params: CreateInviteBody) -> InviteCreated:
    """Return the empty invite that is reported for a host that is already a member."""
    mesh = api.call(GetNode()).mesh
    return InviteCreated(
        invite="",
        invite_id="",
        host=params.host,
        sans=params.sans,
        expires_at=wall_clock_s(),
        state="joined",
        pin=mesh.pin if mesh else "",
        mesh_id=mesh.mesh_id if mesh else "",
    )


def iter_reachability_warnings(addresses: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each address in an invite that a joining host may not reach.

    Addresses of this machine are tested with a connection.
    """
    for host_port in addresses:
        address, port = split_host_and_port(host_port)
        if address in LOOPBACK:
            yield f"{address} is a loopback address; set a reachable one in node.addresses"
        elif not is_local_address(address):
            yield (
                f"{address} is not a local address; a router must forward port {port} to this "
                "machine"
            )
        elif not accepts_tcp_connections(host_port):
            yield f"nothing is listening on {host_port}: certmesh doctor"


@invite.command("list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """List invites and their states."""
    view = ctx.create_api_client().get("/v1/invites", InviteListView)
    if ctx.json:
        ctx.screen.print_json("invite-list", to_json_value(view))
        return
    now = wall_clock_s()
    ctx.screen.print_table(
        ("ID", "HOST", "STATE", "EXPIRES IN", "EXTRA NAMES", "REPLACES"),
        [
            (
                short_id(entry.invite_id),
                entry.host,
                entry.state,
                format_due_in(entry.expires_at, now) if entry.state == "open" else "-",
                ", ".join(entry.sans) or "-",
                "existing member" if entry.rejoin else "-",
            )
            for entry in view.invites
        ],
    )


@invite.command()
@click.argument("invite_id", metavar="ID")
@pass_session
def revoke(ctx: CLIContext, *, invite_id: str) -> None:
    """Revoke an unused invite. ID can be an invite ID, a prefix of one, or a host name."""
    api = ctx.create_api_client()
    resolved_id = invite_id
    if len(invite_id) != ID_LENGTH or "." in invite_id:
        invites = api.get("/v1/invites", InviteListView).invites
        open_invites = [(entry.invite_id, entry.host) for entry in invites if entry.state == "open"]
        revoked_invites = [
            (entry.invite_id, entry.host) for entry in invites if entry.state == "revoked"
        ]
        # If no open invite matches, use the newest revoked one, so that a repeat succeeds.
        revoked_id = next((pair[0] for pair in revoked_invites if invite_id in pair), "")
        already_revoked = revoked_id and not any(invite_id in pair for pair in open_invites)
        resolved_id = (
            revoked_id
            if already_revoked
            else resolve_id_from_prefix_or_host(invite_id, open_invites, "open invite")
        )
    ctx.unless_done(lambda: api.call(RevokeInvite(resolved_id)))
    if ctx.json:
        ctx.screen.print_json("invite-revoke", {"invite_id": resolved_id, "state": "revoked"})
    else:
        ctx.screen.line(f"invite {short_id(resolved_id)} revoked")

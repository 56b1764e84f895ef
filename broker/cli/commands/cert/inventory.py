"""`certmesh cert list`: this host's services, or the certificates of all holders."""

import sys
from contextlib import suppress
from urllib.parse import urlencode

import click

from broker.cli.api import service_grants
from broker.cli.commands.cert.services.certs import print_service_certificates
from broker.cli.commands.host import table
from broker.cli.context import CLIContext
from broker.cli.node import removal
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.json_output import to_json_value
from broker.common.clock import wall_clock_s
from broker.common.display import vocabulary
from broker.common.display.formatting import format_rfc3339
from broker.common.duration import format_due_in
from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.wire.certificates import inventory

ROUTE = "/v1/certificates"
NOUNS = {"member": "host", "guest": "device"}


@click.command("list", cls=CommandWithGlobalOptions)
@click.option("--services", is_flag=True, help="List the services of all hosts.")
@click.option("--all", "everything", is_flag=True, help="List every unexpired certificate.")
@click.option("--revoked", is_flag=True, help="List only revoked certificates. Implies --all.")
@click.option("--expired", is_flag=True, help="List only expired certificates. Implies --all.")
@click.option("--holder", default="", metavar="NAME", help="List only the certificates of NAME.")
@pass_session
def list_(
    ctx: CLIContext, *, services: bool, everything: bool, revoked: bool, expired: bool, holder: str
) -> int:
    """List this host's services, all services, or all certificates.

    A list of services exits with status 3 if any of them needs attention. The options work on
    the primary and on standbys.
    """
    if services or everything or revoked or expired or holder:
        removal.warn_if_outdated(ctx)
    if revoked and expired:
        raise click.UsageError("--revoked and --expired cannot be used together")
    if not (everything or revoked or expired or holder):
        if not services:
            return print_service_certificates(ctx)
        from broker.cli.commands.cert.services import admin  # noqa: PLC0415 (slow import)

        return admin.print_all(ctx)
    if services:
        raise click.UsageError("--services cannot be used with other options")
    state = "revoked" if revoked else "expired" if expired else ""
    entries = fetch_certificates(ctx, state, holder.lower())
    if ctx.json:
        ctx.screen.print_json("cert-list-all", {"certificates": list(map(to_json_value, entries))})
    elif not entries:
        ctx.screen.print_note(
            f"no {state or 'unexpired'} certificates{f' of {holder}' if holder else ''}"
        )
    else:
        _print_certificates(ctx, entries, with_reasons=revoked)
    return Exit.OK


def fetch_certificates(
    ctx: CLIContext, state: str, holder: str
) -> list[inventory.CertificateListEntry]:
    """Fetch every page of the CA's list. An empty `state` or `holder` is no filter."""
    api = ctx.create_api_client()
    query = {"state": state, "holder": holder, "limit": "500"}
    entries: list[inventory.CertificateListEntry] = []
    while True:
        parameters = urlencode({name: value for name, value in query.items() if value})
        view = api.get(f"{ROUTE}?{parameters}", inventory.CertificatesView)
        entries += view.certificates
        if not view.next_after:
            return entries
        query["after"] = view.next_after


def _fetch_holder_states(
    ctx: CLIContext, entries: list[inventory.CertificateListEntry]
) -> dict[str, str]:
    """Return, by serial number, what each host, service or device does with its certificate."""
    api = ctx.create_api_client()
    kinds = {one.kind for one in entries if one.state != "revoked"}
    states = {one.serial: one.served for one in entries}
    with suppress(MeshError):
        if "service" in kinds:
            states |= {one.serial: one.state for one in service_grants.list_deployed(api)}
        if "member" in kinds:
            everyone = table.MemberQuery("", sys.maxsize, "host", None, "", "")
            hosts = table.fetch_members(api, everyone).members
            states |= {one.serial: one.delivery for one in hosts}
        if "guest" in kinds:
            served = {one.label: one.served for one in service_grants.list_guests(api)}
            states |= {e.serial: served.get(e.holder, "") for e in entries if e.kind == "guest"}
        if "ssh-host" in kinds:
            states |= {e.serial: e.state for e in service_grants.list_deployed(api, kind="ssh")}
    return states


def _format_state(entry: inventory.CertificateListEntry, holder_state: str) -> str:
    """Format the state of whatever uses a certificate, or else the certificate's own."""
    word = vocabulary.format_deployment(holder_state)
    if entry.state == "active":
        if entry.deployed is False:
            return "NOT DEPLOYED"
        return word or ("unknown" if entry.kind == "service" else "active")
    if word and (entry.kind, entry.state) == ("service", "superseded"):
        return f"{word}: superseded, STILL DEPLOYED"
    return f"{entry.state}, STILL DEPLOYED" if entry.deployed else entry.state


def _print_certificates(
    ctx: CLIContext, entries: list[inventory.CertificateListEntry], *, with_reasons: bool
) -> None:
    now = wall_clock_s()
    header = ("REVOKED", "REASON") if with_reasons else ("STATE", "RENEWED BY")
    rows = []
    states = _fetch_holder_states(ctx, entries)
    for entry in entries:
        details = (
            _format_state(entry, states.get(entry.serial, "")),
            vocabulary.format_renewal_method(entry.method),
        )
        if with_reasons and entry.revoked_at is not None:
            details = (format_rfc3339(entry.revoked_at)[:10], entry.reason or "-")
        # Only an upper bound is known for a certificate that was revoked by serial number alone.
        is_expiry_known = entry.names or entry.kind != "unknown"
        expiry = format_due_in(entry.not_after, now) if is_expiry_known else "-"
        names = ", ".join(entry.names) or "-"
        kind = NOUNS.get(entry.kind, entry.kind)
        rows.append((entry.holder or "-", kind, expiry, *details, entry.serial, names))
    ctx.screen.print_table(("ISSUED TO", "KIND", "EXPIRES IN", *header, "SERIAL", "NAMES"), rows)

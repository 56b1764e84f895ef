"""`certmesh cert dns`, and the notes of `cert add` about names that will not work in a browser."""

from collections.abc import Container

import click

from broker.cli.api import service_grants
from broker.cli.api.client import APIClient
from broker.cli.commands.cert.services.certs import ServiceFiles
from broker.cli.context import CLIContext
from broker.cli.node import service_dns
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.common.display import dns_records, wildcards
from broker.common.errors import NotPrimaryError
from broker.common.text import abbreviate_list
from broker.wire.certificates.guests import get_service_name
from broker.wire.hosts.roster import GetMember


@click.command(cls=CommandWithGlobalOptions)
@pass_session
def dns(ctx: CLIContext) -> None:
    """Print the DNS records that the services need.

    The primary or a standby prints those of all hosts, and any other host its own. The formats are
    a hosts file, dnsmasq or Pi-hole, Unbound or OPNsense, and a zone file.
    """
    api = ctx.create_api_client()
    try:
        servers = _fetch_all_servers(api)
    except NotPrimaryError:
        servers = service_dns.read_servers(ctx.settings, ServiceFiles.open(ctx, api).directory)
        ctx.screen.print_note("these are this host's services; for all, run this on the primary")
    ctx.screen.report_all(wildcards.list_problems(name for one in servers for name in one.names))
    records, unknown = _build_records(servers)
    if ctx.json:
        names = [record._asdict() for record in records]
        payload = {"names": names, "records": dns_records.build_snippets(records)}
        ctx.screen.print_json("cert-dns", payload | {"unknown": unknown})
        return
    if records:
        ctx.screen.print_multiline(dns_records.format_snippets(records))
    if unknown:
        ctx.screen.print_note(f"no network address is known for {abbreviate_list(unknown)}")
    elif not records:
        ctx.screen.print_note("no service needs a DNS record")


def _build_records(
    servers: list[service_dns.ServiceAddresses],
) -> tuple[list[dns_records.Record], list[str]]:
    """Return the records, and the names whose address is unknown."""
    records = set()
    unknown = set()
    for name, addresses in service_dns.locate(servers):
        if name.endswith(service_dns.MDNS_SUFFIX):
            continue
        if addresses:
            records.add(dns_records.Record(name, addresses[0]))
        else:
            unknown.add(name)
    return sorted(records), sorted(unknown)


def _fetch_all_servers(api: APIClient) -> list[service_dns.ServiceAddresses]:
    grants = [one for one in service_grants.list_guests(api) if one.host and one.use == "server"]
    probes = {(one.name, one.host): one.probes for one in service_grants.list_deployed(api)}
    hosts = {grant.host for grant in grants}
    addresses = {host: api.call(GetMember(host)).member.address for host in hosts}
    return [
        service_dns.ServiceAddresses(
            grant.names,
            probes.get((get_service_name(grant.label), grant.host), ()),
            (addresses[grant.host],),
        )
        for grant in grants
    ]


def check_names(ctx: CLIContext, service: ServiceFiles) -> list[service_dns.DNSNote]:
    """Warn about a wildcard that browsers reject, and return the notes about missing records."""
    servers = service_dns.read_servers(ctx.settings, service.directory, service.label)
    for server in servers:
        ctx.screen.report_all(wildcards.list_problems(server.names))
    return service_dns.find_notes(servers)


def print_notes(ctx: CLIContext, service: ServiceFiles, skipped: Container[str] = ()) -> None:
    for note in check_names(ctx, service):
        if note.name not in skipped:
            ctx.screen.print_note(f"{note.detail}; {note.hint}")

"""The DNS records that a file's new names lack, with one note for all the names in a domain."""

from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from broker.cli.context import CLIContext
from broker.cli.node import service_dns
from broker.common.display.dns_records import format_address_record
from broker.common.sentences import Sentence, Wording
from broker.common.text import abbreviate_list
from broker.wire.certificates.local_names import SUFFIX

_WILDCARD_LABELS_MIN = 3
"""A wildcard for home.arpa or example.org would also capture the names of other machines."""


def list_notes(ctx: CLIContext, directory: Path, names: Collection[str]) -> list[Wording]:
    if not names:
        return []
    servers = [
        server._replace(names=[name for name in server.names if name in names])
        for server in service_dns.read_servers(ctx.settings, directory)
    ]
    return list(_summarize(ctx, service_dns.find_service_notes(servers)))


def _summarize(ctx: CLIContext, notes: Sequence[service_dns.DNSNote]) -> Iterator[Wording]:
    groups: dict[tuple[str, str], list[service_dns.DNSNote]] = {}
    for note in notes:
        groups.setdefault((note.name.partition(".")[2], note.address), []).append(note)
    for (domain, address), group in groups.items():
        names = abbreviate_list(note.name for note in group)
        detail = f"{names} do not resolve to {address} on this host"
        if len(group) == 1 or group[0].name.endswith(SUFFIX):
            yield from (Sentence(t"{note.detail}; {note.hint}") for note in group)
        elif len(domain.split(".")) >= _WILDCARD_LABELS_MIN:
            record = format_address_record(f"*.{domain}", address)
            yield f"{detail}; one DNS record serves them all: {record}"
        else:
            yield Sentence(t"{detail}; for their DNS records, run {ctx.format_command('cert dns')}")

"""Address records in the syntax of common DNS servers."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

_DNSMASQ = "dnsmasq, Pi-hole"
_UNBOUND = "Unbound, OPNsense"


class Record(NamedTuple):
    """An A or AAAA record. `name` may be a wildcard."""

    name: str
    address: str

    @property
    def is_wildcard(self) -> bool:
        return self.name.startswith("*.")

    @property
    def domain(self) -> str:
        return self.name.removeprefix("*.")


def format_address_record(name: str, address: str) -> str:
    """Return an A or AAAA record in zone file syntax."""
    return f"{name}. {'AAAA' if ':' in address else 'A'} {address}"


def build_snippets(records: Sequence[Record]) -> dict[str, tuple[str, ...]]:
    """Return the configuration lines for each type of DNS server."""
    return {
        "hosts file": tuple(map(_format_hosts_line, records)),
        _DNSMASQ: tuple(map(_format_dnsmasq_line, records)),
        _UNBOUND: tuple(dict.fromkeys(_iter_unbound_lines(records))),
        "zone file": tuple(format_address_record(*record) for record in records),
    }


def format_snippets(records: Sequence[Record]) -> str:
    """Return a section for each type of server that works as a file of its own."""
    snippets = build_snippets(records)
    snippets[_DNSMASQ] += ("# Pi-hole 6 takes these in its setting misc.dnsmasq_lines",)
    snippets[_UNBOUND] = ("server:", *snippets[_UNBOUND], *_iter_unbound_cautions(records))
    return "\n\n".join("\n".join((f"# {server}", *lines)) for server, lines in snippets.items())


def _format_hosts_line(record: Record) -> str:
    if record.is_wildcard:
        return f"# no wildcards here; for each name, add: {record.address} NAME.{record.domain}"
    return f"{record.address} {record.name}"


def _format_dnsmasq_line(record: Record) -> str:
    if record.is_wildcard:
        return f"address=/{record.domain}/{record.address}"
    return f"host-record={record.name},{record.address}"


def _iter_unbound_lines(records: Sequence[Record]) -> Iterator[str]:
    """A redirect zone may have data only at its apex, so a name below it needs its own zone."""
    redirected = {record.domain for record in records if record.is_wildcard}
    suffixes = tuple(f".{domain}" for domain in redirected)
    for record in records:
        if record.domain in redirected:
            yield f'local-zone: "{record.domain}." redirect'
        elif record.name.endswith(suffixes):
            yield f'local-zone: "{record.name}." transparent'
        yield f'local-data: "{format_address_record(record.domain, record.address)}"'


def _iter_unbound_cautions(records: Sequence[Record]) -> Iterator[str]:
    for wildcard in (record for record in records if record.is_wildcard):
        domain = wildcard.domain
        yield f"# Unbound does not start if it already has another name under {domain};"
        yield "# run unbound-checkconf before you restart it"
        if any(record.name == domain and record.address != wildcard.address for record in records):
            yield f"# Unbound cannot tell {domain} from *.{domain}: each name gets both addresses"

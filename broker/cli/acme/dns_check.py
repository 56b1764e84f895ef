"""Check that the CA's DNS name resolves to every CA node and to no other host.

Clients try each address in turn, so a missing record would otherwise go unnoticed until the primary
fails.
"""

from collections.abc import Iterator
from typing import NamedTuple

from broker.common.display.acme_address import DEFAULT_ACME_PORT
from broker.common.display.dns_records import format_address_record
from broker.common.host.addresses import normalize_ip, resolve_name
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.advertised_addresses import filter_ip_literals
from broker.wire.certificates.acme import ACMEEndpointsView

"""A problem and a hint for fixing it."""
MISSING_RECORD = "{name} does not resolve to {host}: ACME clients will fail if it is the primary"


class DNSProblem(NamedTuple):
    """A wrong or missing record. `omitted_host` is the key holder that lacks one, if any."""

    detail: str
    hint: Wording
    omitted_host: str = ""


def find_ca_dns_problems(endpoint: ACMEEndpointsView) -> Iterator[DNSProblem]:
    """Resolve the CA's name and yield each problem with its DNS records."""
    if not endpoint.name or not endpoint.port or endpoint.url:
        return
    holder_addresses = {
        holder.host: _resolve_addresses(holder.addresses) for holder in endpoint.holders
    }
    yield from compare_dns_records(endpoint.name, resolve_name(endpoint.name), holder_addresses)


def compare_dns_records(
    name: str, resolved: frozenset[str], holder_addresses: dict[str, tuple[str, ...]]
) -> Iterator[DNSProblem]:
    """Yield a problem for each missing record and each record that points to no key holder.

    Args:
        name: The CA's DNS name.
        resolved: The addresses that the name resolves to.
        holder_addresses: The addresses of each key holder, by host name.
    """
    syntax_hint = Sentence(
        t"{Command('certmesh acme show')} prints the record in your DNS server's syntax"
    )
    if not resolved:
        detail = (
            f"{name} does not resolve on this machine, so ACME clients may fail to resolve it too"
        )
        records = ", ".join(
            format_address_record(name, addresses[0])
            for addresses in holder_addresses.values()
            if addresses
        )
        yield DNSProblem(detail, Sentence(t"add {records} to your DNS server; {syntax_hint}"))
        return
    for host, addresses in holder_addresses.items():
        if addresses and resolved.isdisjoint(addresses):
            detail = MISSING_RECORD.format(name=name, host=host)
            record = format_address_record(name, addresses[0])
            yield DNSProblem(
                detail, Sentence(t"add {record} to your DNS server; {syntax_hint}"), host
            )
    for address in sorted(resolved.difference(*holder_addresses.values())):
        detail = f"{name} also resolves to {address}, which is not a CA host"
        yield DNSProblem(
            detail,
            f"remove {format_address_record(name, address)} from your DNS server or /etc/hosts",
        )


def format_enable_acme_hint(port: int) -> Wording:
    """Return a hint that explains how to enable the ACME endpoint on a node."""
    if port in {0, DEFAULT_ACME_PORT}:
        return Command("certmesh acme enable", on="that host")
    return Command(f"certmesh acme enable --port {port}", on="that host")


def _resolve_addresses(addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return a CA node's IP addresses, resolving any that are given as host names."""
    ips = filter_ip_literals(addresses)
    resolved = (
        ip for address in addresses if address not in ips for ip in sorted(resolve_name(address))
    )
    return tuple(dict.fromkeys((*map(normalize_ip, ips), *resolved)))

"""The ACME directory URL shared by all CA nodes, and the DNS records that it needs."""

from collections.abc import Iterator

import msgspec

from broker.wire.acme import ACMEEndpointsView

DEFAULT_ACME_PORT = 7646


class CAAddress(msgspec.Struct, frozen=True):
    """The address at which ACME clients reach the CA.

    Attributes:
        name: DNS name that resolves to every key holder, or empty if none is configured.
        port: Port of the ACME endpoint.
        addresses: The first address of each key holder, starting with this node.
        root: The root certificate as PEM.
    """

    name: str
    port: int
    addresses: tuple[str, ...]
    root: str

    @property
    def host(self) -> str:
        """The CA's DNS name, or its first address if it has no name."""
        return self.name or self.addresses[0]

    @property
    def directory_url(self) -> str:
        """The ACME directory URL."""
        host = self.host
        url_host = f"[{host}]" if ":" in host else host
        return f"https://{url_host}:{self.port}/acme/directory"


def get_ca_address(endpoint: ACMEEndpointsView) -> CAAddress:
    """Return the CA's address, with the default port if ACME is disabled on this node."""
    addresses = (holder.addresses[0] for holder in endpoint.holders if holder.addresses)
    return CAAddress(
        name=endpoint.name,
        port=endpoint.port or DEFAULT_ACME_PORT,
        addresses=tuple(dict.fromkeys(addresses)),
        root=endpoint.root,
    )


def iter_dns_config_snippets(ca_address: CAAddress) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield (DNS server type, configuration lines) pairs that resolve the CA's name."""
    name, addresses = ca_address.name, ca_address.addresses
    yield "hosts file", tuple(f"{address} {name}" for address in addresses)
    yield "dnsmasq, Pi-hole", tuple(f"host-record={name},{address}" for address in addresses)
    yield (
        "Unbound, OPNsense",
        tuple(
            f'local-data: "{name}. {_get_dns_record_type(address)} {address}"'
            for address in addresses
        ),
    )
    yield "zone file", tuple(format_address_record(name, address) for address in addresses)


def format_address_record(name: str, address: str) -> str:
    """Return an A or AAAA record in zone file syntax."""
    return f"{name}. {_get_dns_record_type(address)} {address}"


def _get_dns_record_type(address: str) -> str:
    return "AAAA" if ":" in address else "A"

"""The ACME directory URL shared by all CA nodes, and the DNS records that it needs."""

from collections.abc import Iterator
from urllib.parse import urlsplit

import msgspec

from broker.wire.acme import ACMEEndpointsView

DEFAULT_ACME_PORT = 7646


class CAAddress(msgspec.Struct, frozen=True):
    """The address at which ACME clients reach the CA.

    Attributes:
        name: DNS name that resolves to every key holder, or empty if clients use none.
        port: Port of the ACME endpoint.
        addresses: The first address of each key holder, starting with this node.
        root: The root certificate as PEM.
        public_url: Base URL of a reverse proxy, which clients use instead of `name` and `port`.
    """

    name: str
    port: int
    addresses: tuple[str, ...]
    root: str
    public_url: str = ""

    @property
    def host(self) -> str:
        """The host that clients connect to: the proxy, the CA's name or its first address."""
        return urlsplit(self.public_url).hostname or self.name or self.addresses[0]

    @property
    def directory_url(self) -> str:
        """The ACME directory URL."""
        if self.public_url:
            return f"{self.public_url}/acme/directory"
        host = self.host
        url_host = f"[{host}]" if ":" in host else host
        return f"https://{url_host}:{self.port}/acme/directory"


def get_ca_address(endpoint: ACMEEndpointsView) -> CAAddress:
    """Return the CA's address, with the default port if ACME is disabled on this node."""
    addresses = (holder.addresses[0] for holder in endpoint.holders if holder.addresses)
    return CAAddress(
        name="" if endpoint.url else endpoint.name,
        port=endpoint.port or DEFAULT_ACME_PORT,
        addresses=tuple(dict.fromkeys(addresses)),
        root=endpoint.root,
        public_url=endpoint.url,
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

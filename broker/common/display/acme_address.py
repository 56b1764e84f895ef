"""The ACME directory URL shared by all CA nodes, and the DNS records that it needs."""

from urllib.parse import urlsplit

import msgspec

from broker.common.display.dns_records import Record
from broker.wire.certificates.acme import ACMEEndpointsView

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
    def records(self) -> list[Record]:
        return [Record(self.name, address) for address in self.addresses]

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

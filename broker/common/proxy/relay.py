"""Tell whether a container's site sees its clients' addresses, which its networks depend on.

Docker relays every connection if it does not manage the firewall, and IPv6 also to a container that
has only IPv4. The site then sees the bridge's address, which is a private one.
"""

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_network
from pathlib import Path
from typing import NamedTuple

from broker.common.host import addresses
from broker.common.proxy import answers, templates
from broker.common.proxy.process import Proxy
from broker.common.proxy.site_records import SiteRecord
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation.site_findings import SiteFinding


class Relay(NamedTuple):
    """What a proxy sees as the address of all clients, or of those at the addresses `ipv6`."""

    address: IPv4Address
    ipv6: tuple[IPv6Address, ...] = ()

    def refuses_all(self, site: SiteRecord) -> bool:
        networks = templates.read_networks(site.text)
        return bool(networks) and not self.ipv6 and not _is_admitted(self.address, networks)


def find(proxy: Proxy, name: str) -> Relay | None:
    """Ask a written site at this host's own addresses. Docker always relays loopback."""
    if not proxy.has_own_network:
        return None
    port = proxy.find_public_port()
    ipv4 = [address for address in addresses.detect_addresses() if ":" not in address]
    if seen := answers.find_relay(name, port, ipv4):
        return Relay(seen)
    own = (one for one in addresses.list_all_addresses() if isinstance(one, IPv6Address))
    ipv6 = sorted(one for one in own if not (one.is_loopback or one.is_link_local))
    seen = answers.find_relay(name, port, list(map(str, ipv6)))
    return Relay(seen, tuple(ipv6)) if seen else None


def judge(proxy: Proxy, relay: Relay, site: SiteRecord) -> Iterator[SiteFinding]:
    """Yield a finding if the site admits other clients than its networks say."""
    if not (networks := templates.read_networks(site.text)):
        return
    engine = Path(proxy.engine).name
    if relay.ipv6:
        is_outside = not all(_is_admitted(address, networks) for address in relay.ipv6)
        if not (is_outside and _is_admitted(relay.address, networks)):
            return
        cause = f"sees all IPv6 clients as {relay.address}, because {engine} relays them"
        effect = "takes one from the internet for a private one"
        advice = f"publish its port only for IPv4, as 0.0.0.0:{proxy.find_public_port()}:443"
    else:
        cause = f"sees all clients as {relay.address}, because {engine} relays its port"
        effect = "refuses every client" if relay.refuses_all(site) else "admits any network"
        advice = (
            "let a rootful engine manage the firewall, or give the container the host's network"
        )
    yield SiteFinding(
        ProblemCode.SITE_RELAYED,
        site.label,
        f"{proxy.title} {cause}, so the site {effect}",
        f"{advice}; or to admit every network on purpose",
        f"certmesh cert edit {site.label} --network any",
    )


def _is_admitted(address: IPv4Address | IPv6Address, networks: Sequence[str]) -> bool:
    return any(address in ip_network(network) for network in networks)

"""Choose the addresses that a node advertises, and those recorded for a peer. Sans-IO.

Any unicast address may be advertised, whatever its range. Loopback is advertised only if the node
listens on loopback or the machine has no network. Link-local addresses are never advertised,
because they need a zone ID, which differs on each machine.
"""

import functools
import ipaddress
from collections.abc import Iterable, Sequence

from broker.wire.hostname import is_dns_name, is_ip_address, normalize_dns_name

WILDCARD_ADDRESSES = frozenset({"0.0.0.0", "::", ""})  # noqa: S104 (compared, not bound)
WILDCARD_IPV4 = "0.0.0.0"  # noqa: S104 (compared, not bound)
ADVERTISED_MAX = 4
"""Limit on detected addresses, since peers try each in turn. Set `node.addresses` for more."""
SHARED_ADDRESS_SPACE = ipaddress.ip_network("100.64.0.0/10")
"""Shared address space (RFC 6598), used by carrier-grade NAT and mesh VPNs."""


def split_host_and_port(text: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port`. The port is 0 if the listener is disabled."""
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port) if port.isdigit() else 0


def join_host_port(address: str, port: int) -> str:
    """Return `host:port`, or `[v6]:port`."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def choose_advertised_addresses(
    configured: Sequence[str], listeners: Iterable[str], detected: Sequence[str]
) -> tuple[str, ...]:
    """Return the addresses that this node advertises to its peers.

    Args:
        configured: `node.addresses`. They need not be local, because a router may forward them
            here. Malformed ones are left out; `certmesh doctor` reports them.
        listeners: `listen.mesh` and `listen.enroll`. If bound to specific addresses, only those are
            advertised.
        detected: The machine's addresses, used if the node listens on a wildcard address.
    """
    if usable := tuple(filter(is_host_or_address, configured)):
        return usable
    hosts = [split_host_and_port(listener)[0] for listener in listeners if listener]
    if specific := dict.fromkeys(host for host in hosts if host not in WILDCARD_ADDRESSES):
        return tuple(specific)
    ipv4_only = WILDCARD_IPV4 in hosts
    return tuple(address for address in detected if not (ipv4_only and ":" in address))


def choose_for_peer(offered: Sequence[str], source: str) -> tuple[str, ...]:
    """Return the addresses to record for a peer, best first.

    Args:
        offered: The addresses that the peer advertises. Older releases send 127.0.0.1 on networks
            that they do not recognize.
        source: The source address of the peer's TCP connection.
    """
    if not is_routable(source):
        # The peer is on this machine, so trust the addresses that it advertises, if any.
        return tuple(offered) or tuple(filter(None, (source,)))
    routable = [address for address in offered if is_routable(address)]
    if source in routable:
        return tuple(dict.fromkeys((source, *routable)))
    return tuple(routable) or (source,)


def filter_ip_literals(addresses: Iterable[str]) -> tuple[str, ...]:
    """Return only the IP address literals, leaving out host names."""
    return tuple(address for address in addresses if is_ip_address(address))


@functools.lru_cache(maxsize=16)
def is_host_or_address(text: str) -> bool:
    """Return whether `text` is an IP address, or a name that a resolver could look up."""
    # Container names may have underscores.
    return is_ip_address(text) or is_dns_name(normalize_dns_name(text.replace("_", "x")))


@functools.lru_cache(maxsize=256)
def is_routable(text: str) -> bool:
    """Return whether another machine could connect to this address.

    Host names are not resolved and count as routable.
    """
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return bool(text)
    not_unicast = address.is_unspecified or address.is_multicast
    return not (not_unicast or address.is_loopback or address.is_link_local)


def is_in_networks(text: str, networks: Iterable[str]) -> bool:
    """Return whether an address is in one of the networks. Raises `ValueError` if it is invalid."""
    address = ipaddress.ip_address(text)
    nets = map(ipaddress.ip_network, networks)
    return any(address.version == net.version and address in net for net in nets)


def is_private_address(text: str) -> bool:
    """Return whether an address belongs to a LAN or mesh VPN.

    Raises `ValueError` if it is invalid.
    """
    address = ipaddress.ip_address(text)
    private = address.is_private or address in SHARED_ADDRESS_SPACE
    return private and not (address.is_unspecified or address.is_multicast)

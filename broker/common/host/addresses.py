"""Discover this machine's IP addresses without sending any packets.

Connecting a UDP socket queries the routing table and reveals the source address for a destination.
`common.settings.advertised_addresses` decides which addresses are advertised.
"""

import contextlib
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from broker.common import path_checks
from broker.common.settings import advertised_addresses

DEFAULT_ROUTE_TARGETS = ("192.0.2.1", "2001:db8::1")
"""Documentation addresses (RFC 5737, RFC 3849), used to find the default route."""
DISCARD_PORT = 9
LOOPBACK = ("127.0.0.1",)
"""Advertised by a machine without a network, so that local nodes can still reach it."""

IPV6_ADDR_PREFERENCES = 72
IPV6_PREFER_SRC_PUBLIC = 0x0002
"""Prefer a stable source address (RFC 5014). From Linux, include/uapi/linux/in6.h."""
UNSTABLE_ADDRESS_FLAGS = 0x01 | 0x08 | 0x20 | 0x40
"""Temporary, duplicate, deprecated or tentative. From Linux, include/uapi/linux/if_addr.h."""
SIOCGIFFLAGS = 0x8913
IFF_POINTOPOINT = 0x10
IFF_RUNNING = 0x40
IFF_MULTICAST = 0x1000
"""Interface flags, of which the first marks tunnels. From Linux, include/uapi/linux/if.h."""

IPInterface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def routed_addresses(targets: Iterable[str] = DEFAULT_ROUTE_TARGETS) -> tuple[str, ...]:
    """Return the source addresses that this machine uses for `targets`, in the same order."""
    return tuple(
        dict.fromkeys(
            filter(advertised_addresses.is_routable, map(_get_route_source_address, targets))
        )
    )


def detect_addresses() -> tuple[str, ...]:
    """Return the addresses at which this machine is reachable, best first.

    The default route comes first, then the other networks, and tunnels last. A global IPv6 address
    changes with the provider's prefix, so it is included only if there is no other. The result is
    empty if the machine has only container bridges.
    """
    interfaces = [interface for interface in _list_stable() if not interface.is_internal]
    tunnels = {interface.address for interface in interfaces if interface.is_tunnel}
    candidates = dict.fromkeys(
        (*routed_addresses(), *(interface.address for interface in interfaces))
    )
    stable = [address for address in candidates if not _is_global_ipv6(address)]
    return tuple(sorted(stable or candidates, key=tunnels.__contains__))[
        : advertised_addresses.ADVERTISED_MAX
    ]


def get_bridge_or_loopback_addresses() -> tuple[str, ...]:
    """Return a last-resort address: that of any bridge, or loopback if there is none."""
    return tuple(interface.address for interface in _list_stable())[:1] or LOOPBACK


def list_directly_connected_networks() -> tuple[str, ...]:
    """Return the directly connected networks in CIDR notation."""
    import ifaddr  # noqa: PLC0415 (see `_list_stable`)

    adapter_ips = [adapter_ip for adapter in ifaddr.get_adapters() for adapter_ip in adapter.ips]
    prefixes = [
        (
            adapter_ip.ip if isinstance(adapter_ip.ip, str) else adapter_ip.ip[0],
            adapter_ip.network_prefix,
        )
        for adapter_ip in adapter_ips
    ]
    nets = (
        ipaddress.ip_network(f"{text}/{prefix_length}", strict=False)
        for text, prefix_length in prefixes
    )
    return tuple(dict.fromkeys(map(str, nets)))


def is_local_address(address: str) -> bool:
    """Return whether this machine has the address. Host names are not resolved and return True."""
    try:
        literal = ipaddress.ip_address(address)
    except ValueError:
        return True
    if literal.is_loopback:
        return True
    if literal.is_multicast:
        return False
    # Unless the socket is bound, packets to a secondary IPv4 address come from its subnet's first.
    # Binding alone proves nothing under `ip_nonlocal_bind`, but connecting then fails.
    bind = str(literal) if isinstance(literal, ipaddress.IPv4Address) else ""
    return _get_route_source_address(str(literal), bind) == str(literal)


def is_on_internal_bridge(address: str) -> bool:
    """Return whether this machine has the address on a bridge for its own containers or VMs."""
    return any(one.address == address and one.is_internal for one in _list_stable())


def list_internal_networks() -> list[str]:
    """Return the networks of the bridges for this machine's containers or VMs, in CIDR form."""
    import ifaddr  # noqa: PLC0415 (lazy import: few processes need it)

    networks = []
    for adapter in ifaddr.get_adapters():
        for one in adapter.ips if _is_internal_bridge(adapter.name) else ():
            text = one.ip if isinstance(one.ip, str) else one.ip[0]
            if advertised_addresses.is_routable(text):
                networks.append(str(ipaddress.ip_interface((text, one.network_prefix)).network))
    return list(dict.fromkeys(networks))


def list_all_addresses() -> frozenset[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return every address of this machine, including loopback and link-local ones."""
    return frozenset(one.ip for found in _list_by_interface().values() for one in found)


def list_lan_interfaces() -> dict[str, tuple[IPInterface, ...]]:
    """Return the addresses of each connected interface that can multicast to other machines.

    That leaves out tunnels and container bridges. The first address is stable and routable, and is
    an IPv4 address if there is one.
    """
    unstable = set(_iter_unstable_ipv6_addresses())
    required = IFF_RUNNING | IFF_MULTICAST
    interfaces = {}
    for name, found in _list_by_interface().items():
        stable = [one for one in found if str(one.ip) not in unstable]
        usable = [one for one in stable if advertised_addresses.is_routable(str(one.ip))]
        flags = _read_flags(name) & (required | IFF_POINTOPOINT) if usable else 0
        if flags == required and not _is_internal_bridge(name):
            best = min(usable, key=lambda one: (one.version, _is_global_ipv6(str(one.ip))))
            interfaces[name] = tuple(dict.fromkeys((best, *stable)))
    return interfaces


def _list_by_interface() -> dict[str, list[IPInterface]]:
    import ifaddr  # noqa: PLC0415 (lazy import: few processes need it)

    found: dict[str, list[IPInterface]] = {}
    for adapter in ifaddr.get_adapters():
        for one in adapter.ips:
            text = one.ip if isinstance(one.ip, str) else one.ip[0]
            interface = ipaddress.ip_interface((text, one.network_prefix))
            found.setdefault(adapter.name.partition(":")[0], []).append(interface)  # as in eth0:1
    return found


def resolve_wildcard_bind_address(host: str) -> str:
    """Return the address to bind: `::` becomes `0.0.0.0` if dual-stack IPv6 is unavailable."""
    return (
        advertised_addresses.WILDCARD_IPV4
        if host == "::" and not socket.has_dualstack_ipv6()
        else host
    )


def _get_route_source_address(target: str, bind: str = "") -> str:
    """Return the source address for packets to `target`, or "" if there is no route."""
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            if family == socket.AF_INET6:
                preferred = (IPV6_ADDR_PREFERENCES, IPV6_PREFER_SRC_PUBLIC)
                sock.setsockopt(socket.IPPROTO_IPV6, *preferred)
            if bind:
                sock.bind((bind, 0))
            sock.connect((str(ipaddress.ip_address(target)), DISCARD_PORT))
            return str(sock.getsockname()[0]).partition("%")[0]
    except OSError, ValueError:
        return ""


class InterfaceAddress(NamedTuple):
    """An interface address. `is_internal` marks a bridge that serves only containers or VMs."""

    address: str
    is_internal: bool
    is_tunnel: bool


def _list_stable() -> list[InterfaceAddress]:
    """Return the stable addresses of this machine that other machines could connect to."""
    import ifaddr  # noqa: PLC0415 (lazy import: few processes need it)

    unstable = set(_iter_unstable_ipv6_addresses())
    addresses = []
    for adapter in ifaddr.get_adapters():
        texts = [
            adapter_ip.ip if isinstance(adapter_ip.ip, str) else adapter_ip.ip[0]
            for adapter_ip in adapter.ips
        ]
        stable = [
            text
            for text in texts
            if advertised_addresses.is_routable(text) and text not in unstable
        ]
        if stable:
            internal = _is_internal_bridge(adapter.name)
            tunnel = _is_tunnel(adapter.name)
            addresses += [InterfaceAddress(text, internal, tunnel) for text in stable]
    return addresses


def _iter_unstable_ipv6_addresses() -> Iterator[str]:
    """Yield the IPv6 addresses that are not stable. See /proc/net/if_inet6 in proc(5)."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/net/if_inet6").read_text(encoding="ascii").splitlines():
            digits, _, _, _, flags, _ = line.split()
            if int(flags, 16) & UNSTABLE_ADDRESS_FLAGS:
                yield str(ipaddress.IPv6Address(int(digits, 16)))


def _is_internal_bridge(interface: str) -> bool:
    """Return whether the interface is a bridge without a physical port, as used for containers."""
    sysfs_dir = Path("/sys/class/net", interface)
    if not path_checks.exists(sysfs_dir / "bridge"):
        return False
    ports = (Path("/sys/class/net", port.name) for port in sysfs_dir.glob("brif/*"))
    return not any(map(_is_physical_port, ports))


def _is_physical_port(port: Path) -> bool:
    """Return whether a bridge port is a physical device, or a bond or VLAN on top of one."""
    return path_checks.exists(port / "device") or any(port.glob("lower_*"))


def _is_tunnel(interface: str) -> bool:
    return bool(_read_flags(interface) & IFF_POINTOPOINT)


def _read_flags(interface: str) -> int:
    request = struct.pack("16sH14x", interface.encode()[:15], 0)
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            reply = fcntl.ioctl(sock, SIOCGIFFLAGS, request)
    except OSError:
        return 0
    return int(struct.unpack_from("H", reply, 16)[0])


def _is_global_ipv6(text: str) -> bool:
    return ":" in text and not advertised_addresses.is_private_address(text)


def resolve_name(name: str) -> frozenset[str]:
    """Resolve `name` on this machine. Return an empty set if the lookup fails."""
    try:
        results = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return frozenset()
    return frozenset(normalize_ip(str(target[0])) for *_, target in results)


def normalize_ip(address: str) -> str:
    """Return the canonical form of an IP address, without its machine-local IPv6 zone."""
    return str(ipaddress.ip_address(address.partition("%")[0]))

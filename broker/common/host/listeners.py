"""Find the addresses on which a TCP port of this machine listens, without connecting to it."""

import contextlib
import struct
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

from broker.common.runtime import memo

_TABLES = (Path("/proc/self/net/tcp"), Path("/proc/self/net/tcp6"))
_LISTEN = "0A"


def list_addresses(port: int, pid: int = 0) -> list[IPv4Address | IPv6Address]:
    """Return one address for each listening socket. Sockets can share one with SO_REUSEPORT.

    With `pid`, look in the network namespace of that process.
    """
    return list_by_port(pid).get(port, [])


@memo.remembered
def list_by_port(pid: int = 0) -> dict[int, list[IPv4Address | IPv6Address]]:
    """Return what `list_addresses` would, for every port that has a listener."""
    found: dict[int, list[IPv4Address | IPv6Address]] = {}
    for table in (Path(f"/proc/{pid}/net", one.name) for one in _TABLES) if pid else _TABLES:
        with contextlib.suppress(OSError), table.open(encoding="ascii") as lines:
            next(lines, "")
            for line in lines:
                _, local, _, state, _ = line.split(maxsplit=4)
                if state != _LISTEN:
                    break  # Linux lists the listeners first, and there may be many connections
                digits, _, local_port = local.partition(":")
                found.setdefault(int(local_port, 16), []).append(_parse_address(digits))
    for bound in found.values():
        bound.sort(key=lambda address: (address.version, address.packed))
    return found


def choose_address(port: int, usual: str) -> str:
    """Return the address at which to reach a port: `usual`, unless it listens only elsewhere."""
    bound = list_addresses(port)
    if not bound or any(each.is_unspecified or str(each) == usual for each in bound):
        return usual
    return str(bound[0])


def has_ipv6_loopback() -> bool:
    """Return whether a program can listen on ::1."""
    try:
        return f"{1:032x} " in Path("/proc/self/net/if_inet6").read_text(encoding="latin-1")
    except OSError:
        return False


def _parse_address(digits: str) -> IPv4Address | IPv6Address:
    """Parse 32-bit words that were printed in the machine's byte order."""
    words = struct.iter_unpack(">I", bytes.fromhex(digits))
    address = ip_address(b"".join(struct.pack("=I", *word) for word in words))
    return (isinstance(address, IPv6Address) and address.ipv4_mapped) or address

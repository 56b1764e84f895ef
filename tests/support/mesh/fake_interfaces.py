"""The network interfaces that an in-process mesh sees, in place of this machine's."""

import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import ifaddr

from broker.common.host import addresses, link

LAN_ADDRESS = "198.51.100.254"
"""A documentation address (RFC 5737)."""
ADAPTERS = (
    ifaddr.Adapter("lo", "lo", [ifaddr.IP("127.0.0.1", 8, "lo")]),
    ifaddr.Adapter("lan0", "lan0", [ifaddr.IP(LAN_ADDRESS, 24, "lan0")]),
)


@contextmanager
def install() -> Iterator[None]:
    """Simulate a machine with loopback and one IPv4 interface, which has the default route.

    This replaces the calls to the kernel, so it works however a module imports the detection.
    """
    with (
        mock.patch.multiple(ifaddr, get_adapters=lambda: ADAPTERS),
        mock.patch.multiple(link, _is_running=lambda _: True),
        mock.patch.multiple(
            addresses,
            _get_route_source_address=_get_route_source_address,
            _iter_unstable_ipv6_addresses=lambda: (),
            _is_internal_bridge=lambda _: False,
            _is_tunnel=lambda _: False,
        ),
    ):
        yield


def _get_route_source_address(target: str, _bind: str = "") -> str:
    try:
        address = ipaddress.IPv4Address(target)
    except ValueError:
        return ""
    return "127.0.0.1" if address.is_loopback else LAN_ADDRESS

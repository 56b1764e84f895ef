"""The addresses that a node advertises, and those it records for a peer."""

import pytest

from broker.common.settings import advertised_addresses
from broker.common.settings.advertised_addresses import (
    choose_advertised_addresses,
    is_private_address,
)

LAN, VPN, IPV6 = "10.0.0.5", "100.64.0.5", "fd00::5"
ALL, IPV4 = ("[::]:7643", "[::]:7642"), ("0.0.0.0:7643", "0.0.0.0:7642")


@pytest.mark.parametrize(
    ("configured", "listeners", "expected"),
    [
        ((), ALL, (LAN, IPV6)),
        ((), IPV4, (LAN,)),
        ((), ("", "[::]:7642"), (LAN, IPV6)),
        ((), ("10.0.0.9:7643", "[::]:7642"), ("10.0.0.9",)),
        ((), ("[::]:7643", "10.0.0.9:7642"), ("10.0.0.9",)),
        ((), ("[fd00::9]:7643", "[fd00::9]:7642"), ("fd00::9",)),
        ((), ("127.0.0.3:7643", "127.0.0.3:7642"), ("127.0.0.3",)),
        (("nas.example",), ("10.0.0.9:7643", "10.0.0.9:7642"), ("nas.example",)),
    ],
)
def test_node_advertises_configured_addresses_or_else_listening_ones(
    configured: tuple[str, ...], listeners: tuple[str, str], expected: tuple[str, ...]
) -> None:
    assert choose_advertised_addresses(configured, listeners, (LAN, IPV6)) == expected


@pytest.mark.parametrize(
    ("offered", "source", "expected"),
    [
        ((LAN,), LAN, (LAN,)),
        ((LAN, VPN), VPN, (VPN, LAN)),
        (("127.0.0.1",), VPN, (VPN,)),
        (("fe80::1%eth0", "::1"), IPV6, (IPV6,)),
        ((), LAN, (LAN,)),
        ((LAN,), "192.0.2.7", (LAN,)),
        (("nas.example",), LAN, ("nas.example",)),
        (("127.0.0.3",), "127.0.0.1", ("127.0.0.3",)),
        (("127.0.0.3",), "", ("127.0.0.3",)),
        ((), "127.0.0.1", ("127.0.0.1",)),
        ((), "", ()),
    ],
)
def test_routable_addresses_that_a_peer_advertises_are_preferred_to_its_source_address(
    offered: tuple[str, ...], source: str, expected: tuple[str, ...]
) -> None:
    """Behind NAT, the source address is not where the peer can be reached."""
    assert advertised_addresses.choose_for_peer(offered, source) == expected


def test_is_private_address_includes_vpn_range_and_excludes_public() -> None:
    assert all(map(is_private_address, (LAN, VPN, IPV6, "127.0.0.1", "fe80::1")))
    assert not any(
        map(is_private_address, ("8.8.8.8", "2001:4860::1", "100.128.0.1", "::", "ff02::1"))
    )

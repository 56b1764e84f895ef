"""Which addresses a node advertises as its network configuration changes."""

import pytest

from broker.server.engine.node.logic.advertised_addresses import choose_advertised_addresses

LAN, VPN, NEXT = "10.0.0.5", "10.8.0.2", "10.0.0.77"
SIX = "fd00::5"


@pytest.mark.parametrize(
    ("known", "usual", "local", "expected"),
    [
        ((), (LAN,), {LAN}, (LAN,)),
        ((), (), set(), ()),
        ((LAN,), (LAN,), {LAN}, (LAN,)),
        ((LAN,), (NEXT,), {NEXT}, (NEXT,)),
        ((LAN,), (VPN, LAN), {LAN, VPN}, (LAN, VPN)),
        ((LAN, VPN), (LAN,), {LAN}, (LAN,)),
        ((LAN,), (), set(), (LAN,)),
        ((LAN,), (LAN, SIX), {LAN, SIX}, (LAN, SIX)),
        ((LAN, SIX), (NEXT, SIX), {NEXT, SIX}, (SIX, NEXT)),
    ],
)
def test_primary_keeps_advertising_its_previous_address_while_it_is_still_assigned(
    known: tuple[str, ...], usual: tuple[str, ...], local: set[str], expected: tuple[str, ...]
) -> None:
    """A new DHCP address replaces the old one, but a VPN address is only added to the list."""
    assert choose_advertised_addresses(known, (), usual, local.__contains__) == expected


@pytest.mark.parametrize(("known", "toward"), [((LAN,), (VPN,)), ((VPN,), (LAN,)), ((), (LAN,))])
def test_member_advertises_address_that_routes_to_primary(
    known: tuple[str, ...], toward: tuple[str, ...]
) -> None:
    """The primary could not reach the member's other addresses to start a renewal."""
    assert choose_advertised_addresses(known, toward, (LAN,), {LAN, VPN}.__contains__) == toward

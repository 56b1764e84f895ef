"""Choose which of this machine's addresses to advertise. This module does no I/O.

A follower advertises the source address of its route to the primary. The primary advertises its
interface addresses and keeps them in the same order for as long as it has them. A VPN that takes
over the default route therefore changes nothing, but a new DHCP address does.
"""

from collections.abc import Callable, Sequence

from broker.common.settings.advertised_addresses import ADVERTISED_MAX


def choose_advertised_addresses(
    advertised: Sequence[str],
    routed: Sequence[str],
    available: Sequence[str],
    is_local: Callable[[str], bool],
) -> tuple[str, ...]:
    """Return the addresses to advertise, or () if none is known.

    Args:
        advertised: The addresses advertised so far.
        routed: Source addresses of the routes to the primary. Empty on the primary itself.
        available: This machine's addresses, best first.
        is_local: Returns whether this machine still has an address.
    """
    if routed:
        return tuple(routed)
    retained = [address for address in advertised if is_local(address)]
    added = [address for address in available if address not in retained]
    # With no network at all, keep the previous addresses, which may come back.
    return (*retained, *added)[:ADVERTISED_MAX] or tuple(advertised)

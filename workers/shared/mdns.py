"""Opens multicast DNS on the configured network interfaces."""

import socket

from zeroconf import InterfaceChoice, IPVersion, Zeroconf

from broker.settings.sections import Discovery


def open_zeroconf(discovery: Discovery) -> Zeroconf:
    """Create a `Zeroconf` instance for the configured interfaces. The caller must close it."""
    interfaces = list(discovery.interfaces)
    if interfaces and not any(":" in address for address in interfaces):
        return Zeroconf(interfaces=interfaces, ip_version=IPVersion.V4Only)
    ip_version = IPVersion.All if socket.has_dualstack_ipv6() else IPVersion.V4Only
    return Zeroconf(interfaces=interfaces or InterfaceChoice.All, ip_version=ip_version)

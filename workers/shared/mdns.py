"""Opens multicast DNS on the configured network interfaces."""

import logging
import socket

from zeroconf import InterfaceChoice, IPVersion, Zeroconf

from broker.common.settings.sections import Discovery


def open_zeroconf(discovery: Discovery) -> Zeroconf:
    """Create a `Zeroconf` instance for the configured interfaces. The caller must close it."""
    logging.getLogger("zeroconf").addFilter(_is_worth_logging)
    interfaces = list(discovery.interfaces)
    if interfaces and not any(":" in address for address in interfaces):
        return Zeroconf(interfaces=interfaces, ip_version=IPVersion.V4Only)
    ip_version = IPVersion.All if socket.has_dualstack_ipv6() else IPVersion.V4Only
    return Zeroconf(interfaces=interfaces or InterfaceChoice.All, ip_version=ip_version)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Zeroconf also sends on the IPv6 loopback interface, which Linux gives no multicast route."""
    message = record.getMessage()
    return not (message.startswith("Error with socket") and "'::1'" in message)

"""Tell whether this machine's own network connection is up, without sending any packets."""

import fcntl
import socket
import struct

from broker.common.host.addresses import SIOCGIFFLAGS

IFF_RUNNING = 0x40
"""The interface is up and has a carrier. From Linux, include/uapi/linux/if.h."""


def is_connected(address: str) -> bool:
    """Return whether a running interface has this address. A static one outlasts its cable."""
    import ifaddr  # noqa: PLC0415 (lazy import: few processes need it)

    return any(
        address == (one.ip if isinstance(one.ip, str) else one.ip[0]) and _is_running(adapter.name)
        for adapter in ifaddr.get_adapters()
        for one in adapter.ips
    )


def _is_running(interface: str) -> bool:
    request = struct.pack("16s24x", interface.encode()[:15])
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            reply = fcntl.ioctl(sock, SIOCGIFFLAGS, request)
    except OSError:
        return False
    return bool(struct.unpack_from("H", reply, 16)[0] & IFF_RUNNING)

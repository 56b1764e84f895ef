"""Find the links on which this host announces names, and open their multicast sockets.

A socket is bound to its group and not to an address, which would take unicast queries away from
Avahi or systemd-resolved.
"""

import contextlib
import socket
import struct
from collections.abc import Iterator, Sequence
from ipaddress import ip_address

from broker.common.host import addresses, container
from broker.common.mdns import packets
from broker.common.mdns.messages import PORT, Link, Message, Peer

GROUPS = {4: "224.0.0.251", 6: "ff02::fb"}
HOP_LIMIT = 255
READS_MAX = 64
"""Limit on the packets of one socket that are handled before anything else gets its turn."""
_IP_MULTICAST_ALL = 49
"""From Linux, include/uapi/linux/in.h."""


def list_links(chosen: Sequence[str]) -> tuple[Link, ...]:
    """Return this host's LAN interfaces, or only those with one of the `chosen` addresses."""
    if not chosen and container.is_on_bridge_network():  # a macvlan looks the same
        return ()
    wanted = set(map(addresses.normalize_ip, chosen))
    return tuple(
        Link(socket.if_nametoindex(name), name, found)
        for name, found in addresses.list_lan_interfaces().items()
        if not wanted or not wanted.isdisjoint(str(one.ip) for one in found)
    )


class GroupSocket:
    """Sends and receives the mDNS messages of one IP version on one link.

    Raises:
        OSError: The interface is gone, or another program does not share the port.
    """

    def __init__(self, link: Link, version: int) -> None:
        self.link = link
        self.version = version
        self._scope = (0, link.number) if version == 6 else ()  # noqa: PLR2004
        self._socket = socket.socket(
            socket.AF_INET6 if self._scope else socket.AF_INET,
            socket.SOCK_DGRAM | socket.SOCK_NONBLOCK,
        )
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            self._socket.bind((GROUPS[version], PORT, *self._scope))
            (self._join_ipv6 if self._scope else self._join_ipv4)()
        except OSError:
            self._socket.close()
            raise

    def _join_ipv4(self) -> None:
        number = struct.pack("@i", self.link.number)
        group = socket.inet_aton(GROUPS[4])
        set_option = self._socket.setsockopt
        set_option(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)  # or it hears the other links too
        set_option(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + bytes(4) + number)
        source = self.link.address.packed
        set_option(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, bytes(4) + source + number)
        set_option(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, HOP_LIMIT)
        set_option(socket.IPPROTO_IP, socket.IP_TTL, HOP_LIMIT)

    def _join_ipv6(self) -> None:
        membership = ip_address(GROUPS[6]).packed + struct.pack("@I", self.link.number)
        set_option = self._socket.setsockopt
        set_option(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)
        set_option(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, self.link.number)
        set_option(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, HOP_LIMIT)
        set_option(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, HOP_LIMIT)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def send(self, message: Message, to: Peer | None = None) -> None:
        """Send a message to the group, or the reply to a one-shot query. It may get lost."""
        target = (str(to.address), to.port) if to else (GROUPS[self.version], PORT)
        with contextlib.suppress(OSError):
            for packet in packets.encode(message, is_one_shot=to is not None):
                self._socket.sendto(packet, (*target, *self._scope))

    def receive(self) -> Iterator[tuple[Message, Peer]]:
        """Yield the valid messages that are waiting."""
        for _ in range(READS_MAX):
            try:
                packet, (host, port, *_) = self._socket.recvfrom(packets.BYTES_MAX)
            except OSError:
                return
            if message := packets.decode(packet):
                yield message, Peer(ip_address(host.partition("%")[0]), port)


def open_link(link: Link) -> list[GroupSocket]:
    """Open a socket for each IP version of a link, because Android asks the IPv6 group first.

    Raises:
        OSError: There is none for the version of the link's own address.
    """
    opened = [GroupSocket(link, link.address.version)]
    for version in {one.version for one in link.addresses} - {link.address.version}:
        with contextlib.suppress(OSError):
            opened.append(GroupSocket(link, version))
    return opened

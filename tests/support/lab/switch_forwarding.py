"""The forwarding logic of the lab's Ethernet switch, without I/O.

Takes frames and `now_ms`, and returns deliveries. MAC addresses are learned as in a real switch, so
a host can spoof its source address.
"""

import heapq
from collections.abc import Iterator
from itertools import count

from tests.support.lab.link_simulation import PERFECT, LinkQuality, SimulatedLink

HEADER_BYTES = 14
PortGenerations = tuple[int, int]
_ARP = b"\x08\x06"
_IPV4_GROUP = b"\x01\x00\x5e"
"""The MAC address prefix of IPv4 multicast groups (RFC 1112, 6.4)."""
_TCP = 6
_GROUP_BIT = 1
"""Set in the destination address of multicast and broadcast frames (IEEE 802.3, 3.2.3)."""


def _parse_tcp_destination_port(frame: bytes) -> int | None:
    """Return the TCP destination port, for IPv4 (RFC 791) or IPv6 without extensions (RFC 8200)."""
    packet = frame[HEADER_BYTES:]
    if frame[12:14] == b"\x08\x00" and packet[9] == _TCP:
        segment = packet[(packet[0] & 0x0F) * 4 :]
    elif frame[12:14] == b"\x86\xdd" and packet[6] == _TCP:
        segment = packet[40:]
    else:
        return None
    return int.from_bytes(segment[2:4])


class SwitchFabric:
    """A switch with one port per host, one link per direction, and a queue of delayed frames."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._ports: dict[str, int] = {}
        self._links: dict[tuple[str, str], SimulatedLink] = {}
        self._mac_table: dict[bytes, str] = {}
        self._in_flight: list[tuple[float, int, PortGenerations, str, str, bytes]] = []
        self._order = count()
        self._generations = count(1)

    def attach_host(self, host: str) -> None:
        """Connect a host to a new port."""
        self._ports[host] = next(self._generations)

    def detach_host(self, host: str) -> None:
        """Disconnect a host. Frames in flight to or from it are lost."""
        self._ports.pop(host, None)
        self._mac_table = {mac: owner for mac, owner in self._mac_table.items() if owner != host}

    def get_or_create_link(self, source: str, target: str) -> SimulatedLink:
        """Return the link from `source` to `target`. The hosts need not be attached yet."""
        found = self._links.get((source, target))
        if found is None:
            found = self._links[source, target] = SimulatedLink(f"{self._seed} {source} {target}")
        return found

    def set_link_quality(self, source: str, target: str, quality: LinkQuality) -> None:
        """Set the quality of one direction for new frames. A cut also drops frames in flight."""
        self.get_or_create_link(source, target).quality = PERFECT if quality == PERFECT else quality

    def restore_all_links(self) -> None:
        """Remove the faults from all links."""
        for link in self._links.values():
            link.quality = PERFECT

    def receive_frame(self, source: str, frame: bytes, now_ms: float) -> list[tuple[str, bytes]]:
        """Accept a frame from `source` and return the deliveries that have no delay."""
        if len(frame) < HEADER_BYTES or source not in self._ports:
            return []
        self._mac_table[frame[6:12]] = source
        immediate = []
        for target in self._find_destination_hosts(source, frame):
            link = self.get_or_create_link(source, target)
            for delay_ms in self._delivery_delays_ms(link, source, target, frame, now_ms):
                if delay_ms == 0.0:
                    link.passed += 1
                    immediate.append((target, frame))
                else:
                    self._queue_delayed_frame(source, target, frame, now_ms + delay_ms)
        return immediate

    def pop_due_deliveries(self, now_ms: float) -> Iterator[tuple[str, bytes]]:
        """Yield the delayed frames that are due, dropping those whose link has since been cut."""
        while self._in_flight and self._in_flight[0][0] <= now_ms:
            _, _, generations, source, target, frame = heapq.heappop(self._in_flight)
            link = self.get_or_create_link(source, target)
            if link.quality.cut or self._get_port_attachment_ids(source, target) != generations:
                link.dropped += 1
            else:
                link.passed += 1
                yield target, frame

    def wait_ms(self, now_ms: float) -> float | None:
        """Return the time until the next delayed frame is due, or None if there is none."""
        return max(0.0, self._in_flight[0][0] - now_ms) if self._in_flight else None

    def _find_destination_hosts(self, source: str, frame: bytes) -> list[str]:
        if not frame[0] & _GROUP_BIT:
            owner = self._mac_table.get(frame[:6])
            if owner is not None:
                return [owner] if owner != source else []
        return [host for host in self._ports if host != source]

    def _delivery_delays_ms(
        self, link: SimulatedLink, source: str, target: str, frame: bytes, now_ms: float
    ) -> tuple[float, ...]:
        # A one-way cut lets ARP through. Otherwise the neighbor entries would expire after about 30
        # seconds and both directions would fail.
        if link.quality.cut and frame[12:14] == _ARP:
            backwards = self.get_or_create_link(target, source).quality
            return () if backwards.cut else (0.0,)
        if link.quality.shut and _parse_tcp_destination_port(frame) in link.quality.shut:
            link.dropped += 1
            return ()
        if link.quality.no_multicast and frame[:3] == _IPV4_GROUP:
            link.dropped += 1
            return ()
        return link.delivery_delays_ms(len(frame), now_ms)

    def _queue_delayed_frame(self, source: str, target: str, frame: bytes, due_ms: float) -> None:
        entry = (
            due_ms,
            next(self._order),
            self._get_port_attachment_ids(source, target),
            source,
            target,
            frame,
        )
        heapq.heappush(self._in_flight, entry)

    def _get_port_attachment_ids(self, source: str, target: str) -> PortGenerations:
        """Return a value that changes whenever either host is detached or reattached."""
        return self._ports.get(source, 0), self._ports.get(target, 0)

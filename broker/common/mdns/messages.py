"""The parts of an mDNS message that concern a host name, and the links that carry it. No I/O."""

from enum import IntEnum
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from typing import NamedTuple

PORT = 5353
MARK = b"\x08certmesh"
"""The TXT record of an announced name. It tells a service's name from a machine's own."""
Address = IPv4Address | IPv6Address


class Kind(IntEnum):
    """The record types that matter for a host name."""

    A = 1
    TXT = 16
    AAAA = 28
    NSEC = 47
    ANY = 255


class Question(NamedTuple):
    """`name` has no final dot, and keeps the case in which it was asked."""

    name: str
    kind: int


class Record(NamedTuple):
    """A record with a name in lower case. The `data` of an NSEC record has one byte per type."""

    name: str
    kind: int
    data: bytes
    ttl_s: int

    @property
    def is_address(self) -> bool:
        return self.kind in {Kind.A, Kind.AAAA}


class Message(NamedTuple):
    """A query or a response.

    The `records` of a probe are those that its sender wants to claim, and those of another query
    are the answers that it knows. In a received message, they include the `additional` ones.
    """

    is_response: bool
    questions: tuple[Question, ...] = ()
    records: tuple[Record, ...] = ()
    additional: tuple[Record, ...] = ()
    is_probe: bool = False
    id: int = 0

    def is_marked(self, name: str) -> bool:
        return any((record.name, record.data) == (name, MARK) for record in self.records)


class Peer(NamedTuple):
    """The sender of a message. A one-shot query comes from another port than `PORT`."""

    address: Address
    port: int


class Link(NamedTuple):
    """A network interface on a LAN. The first of its addresses is the one to announce."""

    number: int
    name: str
    addresses: tuple[IPv4Interface | IPv6Interface, ...]

    @property
    def address(self) -> Address:
        return self.addresses[0].ip

    def has_neighbor(self, address: Address) -> bool:
        return address.is_link_local or any(address in one.network for one in self.addresses)

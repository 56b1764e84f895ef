"""Fuzz target for the packets that any machine on the subnet can send to the announcer."""

from ipaddress import ip_address, ip_interface

from broker.common.mdns import lookup, packets
from broker.common.mdns.messages import MARK, PORT, Kind, Link, Message, Peer, Question, Record
from tests.models.fuzz.target import FuzzTarget
from workers.announcer.responder import Responder

NAME = "wiki.local"
LINK = Link(2, "eth0", (ip_interface("192.0.2.10/24"),))
SENDER = ip_address("192.0.2.60")
REPLY_BYTES_MAX = 512


def _fuzz_packet(data: bytes) -> None:
    """Give the packet to a name in each phase. Only an announced name may be answered."""
    if (message := packets.decode(data)) is None:
        return
    lookup.record_answers(message, {NAME}, {})
    for steps in (0, 1, 5):
        responder = Responder(LINK, {LINK.address}, lambda _: 0)
        responder.set_names({NAME: LINK.address}, 0)
        for step in range(steps):
            responder.advance(1000 * (step + 1))
        for port in (40_000, PORT):
            sends = responder.receive(message, Peer(SENDER, port), 10_000)
            assert len(sends) <= (steps == 5)
            for send in sends:
                assert {record.name for record in send.message.records} == {NAME}
                (packet,) = packets.encode(send.message, is_one_shot=send.peer is not None)
                assert len(packet) <= REPLY_BYTES_MAX


def _list_seeds() -> tuple[bytes, ...]:
    questions = tuple(Question(name, kind) for name in (NAME, "WIKI.local") for kind in Kind)
    records = (
        Record(NAME, Kind.A, SENDER.packed, 120),
        Record(NAME, Kind.AAAA, ip_address("fd00::60").packed, 0),
        Record(NAME, Kind.TXT, MARK, 120),
        Record(NAME, Kind.NSEC, bytes([Kind.A]), 120),
    )
    messages = (
        Message(False, questions[:1]),
        Message(False, questions, records),
        Message(False, questions, records, is_probe=True),
        Message(True, records=records[:2], additional=records[2:]),
    )
    return tuple(packets.encode(message)[0] for message in messages)


MDNS_TARGETS = (
    FuzzTarget(
        "mdns-packet", _fuzz_packet, _list_seeds, expected_errors=(), bytes_max=packets.BYTES_MAX
    ),
)

"""Convert between mDNS packets and `Message`, with zeroconf's packet classes."""

from collections.abc import Iterator

from zeroconf import (  # type: ignore[attr-defined]  # exported, but not listed in __all__
    DNSAddress,
    DNSIncoming,
    DNSNsec,
    DNSOutgoing,
    DNSQuestion,
    DNSRecord,
    DNSText,
)

from broker.common.mdns.messages import Kind, Message, Question, Record

BYTES_MAX = 9000
"""RFC 6762, section 17."""
_RESPONSE_FLAGS = 0x8400
_OPCODE_AND_RCODE = 0x780F
_CLASS_IN = 1
_CLASS_ANY = 255
_CACHE_FLUSH = 0x8000
_ADDRESS_BYTES: dict[int, int] = {Kind.A: 4, Kind.AAAA: 16}


def decode(packet: bytes) -> Message | None:
    """Return the questions and address records of a packet, or None if it must be ignored."""
    incoming = DNSIncoming(packet)
    if not incoming.valid or incoming.flags & _OPCODE_AND_RCODE:  # sections 18.3 and 18.11
        return None
    questions = tuple(
        Question(one.name.removesuffix("."), one.type)
        for one in incoming.questions
        # Some other letters have an ASCII letter as their lower case.
        if one.class_ in {_CLASS_IN, _CLASS_ANY} and one.name.isascii()
    )
    return Message(
        incoming.is_response(),
        questions,
        tuple(_iter_records(incoming)),
        is_probe=incoming.is_query() and incoming.is_probe(),
        id=incoming.id,
    )


def _iter_records(incoming: DNSIncoming) -> Iterator[Record]:
    for one in incoming.answers():
        if one.class_ != _CLASS_IN or not one.name.isascii():
            continue
        name = one.name.lower().removesuffix(".")
        if isinstance(one, DNSAddress) and len(one.address) == _ADDRESS_BYTES.get(one.type):
            yield Record(name, one.type, one.address, int(one.ttl))
        elif isinstance(one, DNSText):
            yield Record(name, one.type, one.text, int(one.ttl))


def encode(message: Message, *, is_one_shot: bool = False) -> list[bytes]:
    """Return a message's packets. The reply to a one-shot query has no cache-flush bits."""
    flags = _RESPONSE_FLAGS if message.is_response else 0
    outgoing = DNSOutgoing(flags, multicast=not is_one_shot, id_=message.id)
    class_ = _CLASS_IN | _CACHE_FLUSH if message.is_response else _CLASS_IN
    for question in message.questions:
        outgoing.add_question(DNSQuestion(f"{question.name}.", int(question.kind), _CLASS_IN))
    for record in message.records:
        if message.is_probe:
            # zeroconf declares this section for pointers only, but writes any record.
            outgoing.authorities.append(_convert(record, class_))  # type: ignore[arg-type]
        else:
            outgoing.add_answer_at_time(_convert(record, class_), 0)
    for record in message.additional:
        outgoing.add_additional_answer(_convert(record, class_))
    return outgoing.packets()


def _convert(record: Record, class_: int) -> DNSRecord:
    name = f"{record.name}."
    kind = int(record.kind)
    if record.is_address:
        return DNSAddress(name, kind, class_, record.ttl_s, record.data)
    if kind == Kind.NSEC:
        return DNSNsec(name, kind, class_, record.ttl_s, name, list(record.data))
    return DNSText(name, kind, class_, record.ttl_s, record.data)

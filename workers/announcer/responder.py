"""Decide what to send for a set of host names on one link, as RFC 6762 prescribes. No I/O.

A name is answered only after three probes that nobody has objected to. It is never renamed,
because a certificate has it. A name that is lost stays silent, and is probed again later.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from ipaddress import ip_address
from typing import NamedTuple

import msgspec

from broker.common.mdns.messages import (
    MARK,
    PORT,
    Address,
    Kind,
    Link,
    Message,
    Peer,
    Question,
    Record,
)

TTL_S = 120
ONE_SHOT_TTL_S = 10
PROBES = 3
PROBE_INTERVAL_MS = 250
PROBE_DELAY_MS_MIN = 20
"""Lets the other IP version's copy of a conflicting response pass before the first probe."""
ANNOUNCEMENTS = 2
REPEAT_MS = 1000
"""The least time before a record is multicast again, except in defense against a probe."""
RETRY_MS = 30_000
ONE_SHOTS_PER_S_MAX = 100


class Send(NamedTuple):
    """A message for `peer`, or else for the group of IP `version`, or with 0 for both groups."""

    message: Message
    version: int = 0
    peer: Peer | None = None


class Claim(msgspec.Struct):
    """The state of one name.

    Attributes:
        address: The address to answer with.
        due_ms: When the next probe or announcement is sent, or None after the last.
        sent: The number of probes and announcements since probing last began.
        holder: The address of the machine that has the name, until probing succeeds.
        is_stranger: Whether the holder's answer lacked the mark of a certmesh host.
        multicast_ms: When the name was last sent to the group of each IP version.
    """

    address: Address
    due_ms: int | None
    sent: int = 0
    holder: Address | None = None
    is_stranger: bool = False
    multicast_ms: dict[int, int] = msgspec.field(default_factory=dict)

    @property
    def is_announced(self) -> bool:
        return self.sent > PROBES

    @property
    def is_probing(self) -> bool:
        return 0 < self.sent <= PROBES

    @property
    def kind(self) -> Kind:
        return Kind.A if self.address.version == 4 else Kind.AAAA  # noqa: PLR2004

    def probe_at(self, due_ms: int) -> None:
        self.sent = 0
        self.due_ms = due_ms


class Responder:
    """The names of one link.

    Args:
        link: The link.
        own: The addresses of this host on all its links. Avahi may answer with them too.
        draw: Returns a random number below its argument.
    """

    def __init__(self, link: Link, own: Collection[Address], draw: Callable[[int], int]) -> None:
        self.link = link
        self.own = own
        self.claims: dict[str, Claim] = {}
        self._draw = draw
        self._second = 0
        self._one_shots = 0

    def set_names(self, names: Mapping[str, Address], now_ms: int) -> list[Send]:
        """Begin to probe for new names and addresses, and return the goodbyes for removed names."""
        goodbyes = [
            Send(Message(is_response=True, records=_build_records(name, claim, 0)))
            for name, claim in self.claims.items()
            if name not in names and claim.is_announced
        ]
        kept = {name: one for name, one in self.claims.items() if names.get(name) == one.address}
        self.claims = {
            name: kept.get(name) or Claim(address, self._choose_start_ms(now_ms))
            for name, address in names.items()
        }
        return goodbyes

    def get_deadline_ms(self) -> int | None:
        return min((c.due_ms for c in self.claims.values() if c.due_ms is not None), default=None)

    def advance(self, now_ms: int) -> list[Send]:
        """Return the probes (section 8.1) and announcements (section 8.3) that are due."""
        sends = []
        for name, claim in self.claims.items():
            if claim.due_ms is None or now_ms < claim.due_ms:
                continue
            claim.sent += 1
            records = _build_records(name, claim, TTL_S)
            if claim.is_announced:
                claim.holder = None
                claim.due_ms = now_ms + REPEAT_MS if claim.sent < PROBES + ANNOUNCEMENTS else None
                sends.append(Send(Message(is_response=True, records=records)))
            else:
                claim.due_ms = now_ms + PROBE_INTERVAL_MS
                # Some small devices answer only the second question.
                questions = (Question(name, Kind.ANY), Question(name, Kind.A))
                probe = Message(
                    is_response=False, questions=questions, records=records[:1], is_probe=True
                )
                sends.append(Send(probe))
        return sends

    def receive(self, message: Message, peer: Peer, now_ms: int) -> list[Send]:
        """Handle a message that was sent to one of the link's groups."""
        if peer.port != PORT:  # section 6 says to ignore such a response
            return [] if message.is_response else self._answer_one_shot(message, peer, now_ms)
        if (message.is_response or message.is_probe) and peer.address in self.own:
            return []  # this process, or Avahi claiming the host's own name
        if message.is_response:
            self._note_conflicts(message, now_ms)
            return []
        if message.is_probe:
            self._break_ties(message, now_ms)
        return list(self._answer(message, peer.address.version, now_ms))

    def _choose_start_ms(self, now_ms: int) -> int:
        return now_ms + PROBE_DELAY_MS_MIN + self._draw(PROBE_INTERVAL_MS - PROBE_DELAY_MS_MIN)

    def _iter_rivals(self, message: Message) -> Iterator[tuple[Claim, Record]]:
        """Yield the records that give one of the names the address of another machine."""
        for record in message.records:
            claim = self.claims.get(record.name)
            if claim and record.is_address and ip_address(record.data) not in self.own:
                yield claim, record

    def _note_conflicts(self, message: Message, now_ms: int) -> None:
        # People know a machine by its IPv4 address, so that comes first.
        for claim, record in sorted(self._iter_rivals(message), key=lambda pair: pair[1].kind):
            address = ip_address(record.data)
            if not record.ttl_s:
                if claim.holder == address and not claim.sent:
                    claim.probe_at(min(claim.due_ms or now_ms, now_ms + REPEAT_MS))
            elif claim.is_announced:  # section 9
                claim.probe_at(self._choose_start_ms(now_ms))
            elif claim.is_probing:
                claim.holder = address
                claim.is_stranger = not message.is_marked(record.name)
                claim.probe_at(now_ms + RETRY_MS)
            elif claim.holder and claim.holder.version > address.version:
                claim.holder = address

    def _break_ties(self, message: Message, now_ms: int) -> None:
        """Wait for a machine that probes at the same time with later data (section 8.2)."""
        for claim, record in self._iter_rivals(message):
            if claim.is_probing and (record.kind, record.data) > (claim.kind, claim.address.packed):
                claim.probe_at(now_ms + REPEAT_MS)

    def _list_asked(self, message: Message) -> dict[str, list[Question]]:
        asked: dict[str, list[Question]] = {}
        for question in dict.fromkeys(message.questions):
            name = question.name.lower()
            if name in self.claims and self.claims[name].is_announced:
                asked.setdefault(name, []).append(question)
        return asked

    def _answer(self, message: Message, version: int, now_ms: int) -> Iterator[Send]:
        pause_ms = PROBE_INTERVAL_MS if message.is_probe else REPEAT_MS
        # Section 7.1. The records of a probe are claims, and not answers that its sender knows.
        known = {r[:3] for r in message.records if r.ttl_s >= TTL_S / 2 and not message.is_probe}
        for name, questions in self._list_asked(message).items():
            claim = self.claims[name]
            reply = _build_reply(name, claim, questions, TTL_S)
            is_recent = now_ms < claim.multicast_ms.get(version, -pause_ms) + pause_ms
            if not is_recent and any(record[:3] not in known for record in reply.records):
                claim.multicast_ms[version] = now_ms
                yield Send(reply, version)

    def _answer_one_shot(self, message: Message, peer: Peer, now_ms: int) -> list[Send]:
        """Reply as a DNS server would (section 6.7), but never to another subnet (section 5.5)."""
        asked = self._list_asked(message)
        if not asked or not self.link.has_neighbor(peer.address):
            return []
        if self._second != now_ms // 1000:
            self._second = now_ms // 1000
            self._one_shots = 0
        self._one_shots += 1
        if self._one_shots > ONE_SHOTS_PER_S_MAX:
            return []
        name, questions = next(iter(asked.items()))
        questions = questions[: len(Kind)]
        reply = _build_reply(name, self.claims[name], questions, ONE_SHOT_TTL_S)
        reply = reply._replace(questions=tuple(questions), additional=(), id=message.id)
        return [Send(reply, peer.address.version, peer)]


def _build_records(name: str, claim: Claim, ttl_s: int) -> tuple[Record, Record, Record]:
    """Return the address, the mark, and the NSEC record that says that there is nothing else."""
    return (
        Record(name, claim.kind, claim.address.packed, ttl_s),
        Record(name, Kind.TXT, MARK, ttl_s),
        Record(name, Kind.NSEC, bytes(sorted((claim.kind, Kind.TXT))), ttl_s),
    )


def _build_reply(name: str, claim: Claim, questions: list[Question], ttl_s: int) -> Message:
    """Answer a question for a missing type with NSEC, or Apple's resolver waits five seconds."""
    address, mark, denial = records = _build_records(name, claim, ttl_s)
    by_kind: dict[int, Record] = {claim.kind: address, Kind.ANY: address, Kind.TXT: mark}
    answers = tuple(dict.fromkeys(by_kind.get(question.kind, denial) for question in questions))
    others = tuple(record for record in records if record not in answers)
    return Message(is_response=True, records=answers, additional=others)

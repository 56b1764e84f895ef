"""Ask the LAN who answers for `.local` names, whatever this host's own resolver supports.

The questions come from port 5353, so the answers go to the group. A firewall that admits mDNS
would drop the unicast reply to a one-shot query.
"""

import select
from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing
from ipaddress import ip_address

import msgspec

from broker.common.clock import boottime_ms
from broker.common.mdns import sockets
from broker.common.mdns.messages import PORT, Address, Kind, Link, Message, Question

WAITS_MS = (300, 800, 300)
"""After each query. A responder repeats an answer only after a second, so the last is later."""
ADDRESSES_MAX = 16


class Answer(msgspec.Struct):
    """The addresses that were given for a name, and whether a certmesh host gave the first."""

    addresses: set[Address] = msgspec.field(default_factory=set)
    is_marked: bool = False


def ask(links: Sequence[Link], names: Collection[str]) -> dict[str, Answer]:
    """Return the answers for those of `names` that have any.

    Raises:
        OSError: A socket cannot be opened.
    """
    answers: dict[str, Answer] = {}
    with ExitStack() as stack:
        opened = [
            stack.enter_context(closing(one)) for link in links for one in sockets.open_link(link)
        ]
        for wait_ms in WAITS_MS:
            missing = [name for name in names if name not in answers]
            if not (missing and opened):
                break
            for one in opened:
                for name in missing:
                    questions = (Question(name, Kind.A), Question(name, Kind.AAAA))
                    one.send(Message(is_response=False, questions=questions))
            _collect(opened, names, answers, boottime_ms() + wait_ms)
    return answers


def _collect(
    opened: list[sockets.GroupSocket],
    names: Collection[str],
    answers: dict[str, Answer],
    until_ms: int,
) -> None:
    while (left_ms := until_ms - boottime_ms()) > 0:
        for one in select.select(opened, (), (), left_ms / 1000)[0]:
            for message, peer in one.receive():
                if message.is_response and peer.port == PORT:
                    record_answers(message, names, answers)


def record_answers(message: Message, names: Collection[str], answers: dict[str, Answer]) -> None:
    for record in message.records:
        if record.name in names and record.ttl_s and record.is_address:
            answer = answers.setdefault(record.name, Answer())
            if not answer.addresses:
                answer.is_marked = message.is_marked(record.name)
            if len(answer.addresses) < ADDRESSES_MAX:
                answer.addresses.add(ip_address(record.data))

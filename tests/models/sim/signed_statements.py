"""Simulated signed messages (journal heads and leader heartbeats) and their forgeries."""

from typing import NamedTuple

from broker.server.rules.failover_election.inputs import JournalTermAndSequence
from broker.wire.cluster.signed_statements import PrimaryHeartbeat


class SignedJournalHead(NamedTuple):
    """A signed journal head, or a forgery if `genuine` is false."""

    version: JournalTermAndSequence
    hash: int
    primary: str
    genuine: bool = True


class ForgedHeartbeat(PrimaryHeartbeat, frozen=True):
    """A leader heartbeat whose signature does not verify."""


class Gossip(NamedTuple):
    """The newest signed heartbeats and journal head, which a node attaches to every message."""

    beats: tuple[PrimaryHeartbeat, ...]
    head: SignedJournalHead | None

    def without_heartbeats_from(self, hosts: set[str]) -> Gossip:
        """Return a copy without the leader heartbeats of `hosts`."""
        return Gossip(tuple(b for b in self.beats if b.primary not in hosts), self.head)


def drop_forged_statements(gossip: Gossip) -> Gossip:
    """Return the gossip without the statements that fail signature verification."""
    beats = gossip.beats
    for beat in beats:
        if type(beat) is not PrimaryHeartbeat:
            beats = tuple(b for b in beats if type(b) is PrimaryHeartbeat)
            break
    head = gossip.head
    return Gossip(beats, head if head is not None and head.genuine else None)

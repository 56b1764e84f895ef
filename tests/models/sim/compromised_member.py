"""A compromised member: it has a valid certificate and records every message it receives.

It cannot sign with the issuing key, so its forgeries fail verification. It can replay signed
statements in any order and to any node. An attacker without a certificate can do less: TLS
handshakes fail, and mDNS announcements never reach the election.
"""

from typing import TYPE_CHECKING

from broker.server.rules.failover_election.inputs import JournalTermAndSequence
from broker.wire.cluster.signed_statements import PrimaryHeartbeat
from tests.models.sim.signed_statements import ForgedHeartbeat, Gossip, SignedJournalHead

if TYPE_CHECKING:
    from tests.models.sim.simulated_mesh import World


class CompromisedMember:
    """Replaces one member's gossip with replayed and forged statements."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.node = world.members[-1]
        self._played: dict[str, int] = {}
        self._beats: list[PrimaryHeartbeat] = []
        self._heads: list[SignedJournalHead] = []

    def record_gossip(self, gossip: Gossip) -> None:
        """Record the gossip that this member receives."""
        self._beats.extend(beat for beat in gossip.beats if beat not in self._beats[-8:])
        if gossip.head is not None:
            self._heads.append(gossip.head)

    def build_malicious_gossip(self) -> Gossip:
        """Return forged and replayed statements."""
        world = self.world
        return Gossip(
            (*self._pick_heartbeats_to_replay(), *self._forge_heartbeats()),
            self._forged_or_replayed_head(world),
        )

    def _pick_heartbeats_to_replay(self) -> tuple[PrimaryHeartbeat, ...]:
        """Replay one primary's heartbeats in order, so that each appears to be new."""
        rng, recorded = self.world.rng, self._beats
        if not recorded:
            return ()
        chosen = recorded[int(rng.random() * len(recorded))]
        at = self._played.get(chosen.primary, 0)
        own = [index for index, beat in enumerate(recorded) if beat.primary == chosen.primary]
        index = next((index for index in own if index >= at), own[0])
        self._played[chosen.primary] = index + 1
        return (recorded[index], chosen)

    def _forge_heartbeats(self) -> tuple[PrimaryHeartbeat, ...]:
        rng = self.world.rng
        if rng.random() < 0.5:
            return ()
        host = self.world.holder_hosts[int(rng.random() * len(self.world.holder_hosts))]
        return (ForgedHeartbeat("", host, 1_000_000, 1, left=rng.random() < 0.5),)

    def _forged_or_replayed_head(self, world: World) -> SignedJournalHead | None:
        """Return a forged or replayed statement of the primary's journal position, or None."""
        rng, recorded = world.rng, self._heads
        if rng.random() < 0.3:
            return SignedJournalHead(
                JournalTermAndSequence(1_000_000, 1), 0, self.node.host, genuine=False
            )
        return recorded[int(rng.random() * len(recorded))] if recorded else None

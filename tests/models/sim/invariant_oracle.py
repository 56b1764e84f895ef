"""Check the eleven failover and replication invariants against the simulation's true state.

The oracle does not rely on the election's own reasoning. It tracks promotions, link states,
messages and disk contents itself, and reads only the outputs of production code: phases, terms and
journal rows.
"""

from typing import TYPE_CHECKING

from broker.server.rules.failover_election.inputs import (
    JournalTermAndSequence,
    PeerObservation,
    PersistedElectionState,
)
from broker.server.rules.failover_election.phases import (
    Phase,
    PhaseChangedEffect,
    PromoteEffect,
    TransitionReason,
)
from broker.wire.journal.facts import InviteUsed, MemberRevoked, RecordMergedFromFormerPrimary
from tests.models.sim.convergence import ConvergenceChecker
from tests.models.sim.ledger import SimJournalRow
from tests.models.sim.signed_statements import SignedJournalHead

if TYPE_CHECKING:
    from tests.models.sim.machine import Disk, Machine
    from tests.models.sim.node import Node
    from tests.models.sim.simulated_mesh import World

SERVING = (Phase.SERVING, Phase.CARETAKING)
STANDBY = (Phase.FOLLOWING, Phase.SUSPECTING)
TERMS_MAX = 150
"""More promotions than any fault schedule could justify."""


class Violation(AssertionError):  # noqa: N818 (the standard term for a broken invariant)
    """An invariant was violated. `number` identifies the invariant."""

    def __init__(self, number: int, text: str) -> None:
        super().__init__(f"invariant {number}: {text}")
        self.number = number


class StateReceivedByNode:
    """The oracle's independent record of the election information that one node has received."""

    def __init__(self) -> None:
        self.term = 0
        self.head = JournalTermAndSequence(0, 0)
        self.shown = JournalTermAndSequence(0, 0)
        self.last_contact_ms = -1
        self.revoked: set[str] = set()
        self.rivals: set[tuple[int, str]] = set()
        self.left: set[int] = set()
        self.serving_since = 0
        self.unblocked_since = 0
        self.accepted = JournalTermAndSequence(0, 0)
        self.alone = False
        self.vouched = False
        self.claimed: tuple[int, str] | None = None
        self.last_sender = ""
        self.only_sender_since = 0
        self.others_away = False
        self.stopped: dict[str, str] = {}
        self.clean_stop = False

    @property
    def expects_no_witness(self) -> bool:
        return self.others_away or self.clean_stop

    def load_attendance(self, stored: PersistedElectionState) -> None:
        """Go back to what an older disk says about absent hosts."""
        self.last_sender, self.others_away = stored.sole_peer, bool(stored.sole_peer)
        self.stopped, self.vouched = dict(stored.stopped), stored.vouched
        self.clean_stop = stored.clean_stop and not stored.contested


class Oracle:
    """Observes a simulation and checks its invariants."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.measuring = False
        timing = world.rules.timing
        self.direct_ms = 2 * timing.tick_ms + timing.primary_recheck_timeout_ms + 4_000
        self.relayed_ms = 8 * timing.tick_ms + timing.primary_recheck_timeout_ms + 8_000
        self.terms: dict[int, set[str]] = {}
        self.signed_heads: dict[tuple[str, int, JournalTermAndSequence], int] = {}
        self.knowledge = {host: StateReceivedByNode() for host in world.hosts}
        self.acked: list[SimJournalRow] = []
        self.exempt_hashes: set[int] = set()
        self.copied: set[int] = set()
        self.terms[1] = {world.hosts[world.topology.first]}
        self.convergence = ConvergenceChecker(world, self)
        self.owners = {(1, world.hosts[world.topology.first], world.topology.first + 1)}

    def fail(self, number: int, text: str) -> None:
        """Raise `Violation`, unless this run only collects measurements."""
        if not self.measuring:
            raise Violation(number, text)

    # Messages that nodes received.

    def on_node_started(self, node: Node) -> None:
        """Clear the oracle's record of what the restarted node had held only in memory."""
        memory = self.knowledge[node.host]
        memory.rivals.clear()
        memory.last_contact_ms = -1
        memory.accepted = max(memory.accepted, JournalTermAndSequence(0, 0))
        if node.election.is_serving_as_primary:
            memory.serving_since = self.world.net.now

    def on_clean_stop(self, node: Node) -> None:
        """Allow a node to return as a caretaker, unless it was cut off before it stopped."""
        if not self._is_isolated(node) or self._are_rivals_down(node):
            self.knowledge[node.host].clean_stop = True

    def _are_rivals_down(self, node: Node) -> bool:
        memory = self.knowledge[node.host]
        rivals = node.election_inputs().get_key_holders_except(node.host)
        return memory.vouched or rivals <= memory.stopped.keys()

    def on_election_state_lost(self, node: Machine, election_state: PersistedElectionState) -> None:
        """Roll back the oracle's record for a node that crashed with unsaved election state."""
        memory = self.knowledge[node.host]
        memory.load_attendance(election_state)
        memory.term = election_state.highest_term
        memory.head = memory.accepted = JournalTermAndSequence(
            election_state.head_term, election_state.head_sequence
        )

    def record_incoming_message(self, node: Node, observation: PeerObservation) -> None:
        """Record a message that is about to reach a node's election."""
        memory = self.knowledge[node.host]
        memory.last_contact_ms = self.world.net.now
        if not node.stopping:
            memory.clean_stop = False
        self._record_attendance(memory, observation)
        claim = observation.claim
        term = 0 if claim is None else max(claim.term, claim.highest_term)
        memory.claimed = (claim.term, claim.host) if claim and claim.role == "primary" else None
        for beat in observation.beats:
            term = max(term, beat.term)
            if beat.left:
                memory.left.add(beat.term)
        if observation.head is not None:
            term = max(term, observation.head.term)
            memory.head = max(memory.head, observation.head)
        memory.term = max(memory.term, term)
        if claim is not None and claim.role == "primary" and claim.serving:
            memory.rivals.add((claim.term, claim.host))

    def _record_attendance(self, memory: StateReceivedByNode, observation: PeerObservation) -> None:
        now, claim = self.world.net.now, observation.claim
        if observation.sender != memory.last_sender:
            memory.last_sender, memory.only_sender_since = observation.sender, now
            memory.others_away = False
        if claim is None:
            return
        memory.alone = memory.vouched = False
        if claim.hears_others:
            memory.others_away = False
        elif now - memory.only_sender_since >= self.world.rules.timing.grace_ms:
            memory.others_away = True
        if claim.stopping:
            memory.stopped[claim.host] = claim.life
        elif memory.stopped.get(claim.host) != claim.life:
            memory.stopped.pop(claim.host, None)

    def check_invariants_after_message(self, node: Node) -> None:
        """Check a node's term and known journal head after a message (invariants 1 and 2)."""
        election, memory = node.election, self.knowledge[node.host]
        if election.highest_head < memory.accepted:
            self.fail(2, f"{node.host} went back to {election.highest_head}")
        memory.accepted = election.highest_head
        if election.phase not in SERVING:
            return
        if election.term < memory.term:
            self.fail(1, f"{node.host} serves term {election.term} but knows of term {memory.term}")
        for other in self.world.holders:
            if other is not node and other.serving and other.election.term == election.term:
                mine = (election.term, other.host) in memory.rivals
                theirs = (election.term, node.host) in self.knowledge[other.host].rivals
                if mine and theirs:
                    self.fail(1, f"{node.host} and {other.host} both serve {election.term}")

    def on_revocations_received(self, node: Node, revoked: frozenset[str]) -> None:
        """Record the revocations that a member received in a bundle."""
        self.knowledge[node.host].revoked |= revoked

    # Actions that nodes took.

    def on_phase_changed(self, node: Node, change: PhaseChangedEffect) -> None:
        """Check a node's change of election phase."""
        memory, election, now = self.knowledge[node.host], node.election, self.world.net.now
        if change.after in SERVING and change.before not in SERVING:
            memory.serving_since = now
        if change.cause is TransitionReason.LEFT:
            memory.left.add(election.term)
        if change.cause is TransitionReason.OUTRANKED:
            self._check_demotion_was_justified(node, change)
        if change.after in SERVING and node.locked:
            self.fail(5, f"{node.host} serves with a locked key")

    def _check_demotion_was_justified(self, node: Node, change: PhaseChangedEffect) -> None:
        """Check that a primary stepped down only because another live primary exists.

        This covers invariants 6 and 7.
        """
        term, memory = node.election.term, self.knowledge[node.host]
        if any(higher > term for higher in self.terms):
            return
        claimed_term, rival = memory.claimed or (0, "")
        outranks = rival < node.host or change.before is Phase.PENDING
        if claimed_term == term and rival in self.terms[term] and outranks:
            return
        self.fail(7, f"{node.host} gave up term {term} without a rival: {change.detail}")

    def check_promotion_invariants(self, node: Node, promotion: PromoteEffect) -> None:
        """Check a promotion to primary before the node writes a journal row in the new term."""
        election, memory, world = node.election, self.knowledge[node.host], self.world
        if promotion.term <= memory.term:
            self.fail(
                1, f"{node.host} starts term {promotion.term} but knows of term {memory.term}"
            )
        if node.locked or not node.key_holder:
            self.fail(5, f"{node.host} promotes locked or without a key")
        if node.member_id in node.disk.revoked:
            self.fail(5, f"{node.host} promotes although it is revoked")
        if election.phase in STANDBY:
            self._check_standby_may_promote(node, promotion)
        self.terms.setdefault(promotion.term, set()).add(node.host)
        if len(self.terms) > TERMS_MAX:
            self.fail(8, "the mesh keeps electing new primaries")
        if node.write_blocker():
            memory.unblocked_since = world.net.now
        self.owners.add((promotion.term, node.host, node.disk.incarnation))
        is_unwitnessed = self._is_two_node_mesh(node) or self._is_isolated(node)
        memory.alone = promotion.cause == "silence" and is_unwitnessed
        memory.vouched = promotion.cause == "operator"
        world.log(node, f"promotes from {election.phase}")

    def _is_isolated(self, node: Node) -> bool:
        contact_ms = self.knowledge[node.host].last_contact_ms
        return contact_ms < 0 or self.world.net.now - contact_ms > self.world.rules.timing.grace_ms

    def _is_two_node_mesh(self, node: Node) -> bool:
        """Return whether the node's roster has exactly two nodes."""
        return len(self.world.hosts) - len(self.world.get_revoked_hostnames(node.disk.revoked)) == 2

    def _check_standby_may_promote(self, node: Node, promotion: PromoteEffect) -> None:
        memory, world = self.knowledge[node.host], self.world
        forced = node.election.is_promotion_requested(node.clock()) and world.forced
        ledger = node.disk.ledger
        if memory.head > (ledger.last_term, len(ledger.rows)) and not forced:
            self.fail(5, f"{node.host} promotes behind {memory.head}")
        self._check_no_reachable_primary(node, promotion)
        self._check_failover_was_needed(node, promotion)
        if promotion.cause == "handover" and memory.term > max(memory.left, default=0):
            self.fail(7, f"{node.host} takes over: {promotion.evidence}, in an older term")
        if promotion.cause != "silence":
            return
        if self._is_isolated(node) and not (
            self._is_two_node_mesh(node) or memory.expects_no_witness
        ):
            self.fail(5, f"{node.host} promotes although it is isolated")
        if world.rules.mode == "manual":
            self.fail(5, f"{node.host} promotes by itself in manual mode")

    def _check_no_reachable_primary(self, node: Node, promotion: PromoteEffect) -> None:
        """Check that a node does not replace a primary that it can reach (invariant 10)."""
        if promotion.cause == "operator":
            return
        world, newest = self.world, max(self.terms)
        for other in world.holders:
            if other is node or not other.serving or other.election.term != newest:
                continue
            if self.world.is_destroyed_or_revoked(other) or self.world.is_destroyed_or_revoked(
                node
            ):
                continue
            long = world.net.now - self.knowledge[other.host].serving_since
            if (
                min(long, world.connected_duration_ms(node, other)) >= self.direct_ms
                and not other.pending_handover
            ):
                self.fail(10, f"{node.host} promotes although it can hear {other.host}")

    def _check_failover_was_needed(self, node: Node, promotion: PromoteEffect) -> None:
        """Check that no failover replaces a healthy primary that others can reach (invariant 11).

        A fault of the standby itself (its link, listener or disk, or a pause) must not cause a
        failover. A two-node mesh cannot tell the difference, so it is exempt. So is a standby
        that was cut off while all other hosts were away, or ever since its clean shutdown.
        """
        if self.knowledge[node.host].expects_no_witness:
            return
        world, now = self.world, self.world.net.now
        led = [other for other in world.holders if other.serving and not other.write_blocker()]
        if promotion.cause != "silence" or len(led) != 1 or world.revoked_key_holders:
            return
        primary = led[0]
        others = [other for other in world.nodes if other not in (node, primary)]
        whole_ms = [
            world.connected_duration_ms(primary, other) for other in others if not other.destroyed
        ]
        well_ms = min([now - self.knowledge[primary.host].serving_since, *whole_ms])
        if whole_ms and well_ms >= 2 * world.rules.timing.grace_ms:
            world.needless_failovers += 1
            self.fail(11, f"{node.host} takes over from {primary.host}, which all others can reach")

    def on_heartbeat_signed(self, node: Node, term: int) -> None:
        """Check that a heartbeat's signer has an unlocked CA key and is in the latest term."""
        if node.locked or term < self.knowledge[node.host].term:
            self.fail(1, f"{node.host} signs in term {term}, locked or outranked")

    def on_journal_head_published(self, node: Node, head: SignedJournalHead) -> None:
        """Check a journal head that a primary has signed and published."""
        memory = self.knowledge[node.host]
        if head.version < memory.head:
            self.fail(2, f"{node.host} publishes {head.version} after {memory.head}")
        known = self.signed_heads.setdefault(
            (node.host, node.disk.incarnation, head.version), head.hash
        )
        self._check_head_is_replicated(node, head)
        if known != head.hash:
            self.fail(2, f"{node.host} publishes two hashes for {head.version}")

    def _check_head_is_replicated(self, node: Node, head: SignedJournalHead) -> None:
        """Check that a published journal head is replicated.

        Otherwise no standby could take over.
        """
        world, now = self.world, self.world.net.now
        others = [other for other in world.holders if other is not node]
        if world.revoked_key_holders or head.hash in self.copied:
            return
        serves_ms = now - self.knowledge[node.host].serving_since
        for other in others:
            follows_ms = min(serves_ms, world.connected_duration_ms(node, other))
            if not world.can_connect(other, node) or other.full:
                continue  # it cannot replicate
            if follows_ms >= 2 * self.direct_ms and other.election.phase in STANDBY:
                self.fail(8, f"{node.host} publishes {head.version}, which {other.host} lacks")

    def on_rows_written(self, node: Node, rows: list[SimJournalRow]) -> None:
        """Check the journal rows that a node has written as primary."""
        memory, election = self.knowledge[node.host], node.election
        if rows[0].term < memory.term:
            self.fail(
                1, f"{node.host} writes in term {rows[0].term} but knows of term {memory.term}"
            )
        life = (rows[0].term, node.host, node.disk.incarnation)
        if life not in self.owners or election.term != rows[0].term:
            self.fail(
                2, f"{node.host} writes in term {rows[0].term} of another node or incarnation"
            )
        if node.locked:
            self.fail(5, f"{node.host} writes with a locked key")
        self._check_roster_invariants(node, rows)

    def on_journal_rows_replicated(self, node: Node) -> None:
        """Check the journal rows that a standby has replicated, possibly after a fork."""
        memory, ledger = self.knowledge[node.host], node.disk.ledger
        memory.term = max(memory.term, ledger.last_term)
        self.copied.update(row.hash for row in ledger.rows[-50:])
        self._check_roster_invariants(node, ledger.rows[-50:])

    def _check_roster_invariants(self, node: Node, rows: list[SimJournalRow]) -> None:
        memory, ledger = self.knowledge[node.host], node.disk.ledger
        memory.revoked |= {
            row.fact.member_id for row in rows if isinstance(row.fact, MemberRevoked)
        }
        if not memory.revoked <= node.disk.revoked:
            again = sorted(memory.revoked - node.disk.revoked)
            self.fail(3, f"{node.host} accepts {again} again")
        if any(isinstance(row.fact, RecordMergedFromFormerPrimary | InviteUsed) for row in rows):
            if doubled := ledger.find_duplicate_hostnames():
                self.fail(9, f"{node.host} has two members called {doubled}")
            for invite in ledger.used:
                if len(ledger.list_active_invite_redeemers(invite)) > 1:
                    self.fail(9, f"{node.host} has two redeemers of {invite}")

    def check_only_one_primary_can_enroll(self, node: Node) -> None:
        """Check that only one primary among mutually reachable nodes can enroll hosts.

        The enrolling primary must not be restricted, for example by caretaker mode.
        """
        memory = self.knowledge[node.host]
        if self._is_isolated(node) and not self._are_rivals_down(node):
            self.fail(1, f"{node.host} enrolls although it is isolated")
        if memory.alone:
            self.fail(1, f"{node.host} enrolls as a caretaker")
        for other in self.world.holders:
            if other is not node and self._both_primaries_should_have_met(node, other):
                self.fail(1, f"{node.host} and {other.host} both enroll")

    def _both_primaries_should_have_met(self, one: Node, other: Node) -> bool:
        """Return whether two primaries that may enroll hosts had time to discover each other.

        A primary that may not write signs no heartbeats, so members have nothing of it to relay.
        """
        if not other.serving or other.write_blocker() or self.world.revoked_key_holders:
            return False
        if other.election.restriction(other.election_inputs(), other.clock()) != "full":
            return False
        now, memory = self.world.net.now, self.knowledge
        both = now - max(memory[one.host].serving_since, memory[other.host].serving_since)
        if min(both, self.world.connected_duration_ms(one, other)) >= self.direct_ms:
            return True
        signing = now - max(memory[one.host].unblocked_since, memory[other.host].unblocked_since)
        return any(
            min(
                both,
                signing,
                self.world.connected_duration_ms(one, member),
                self.world.connected_duration_ms(member, other),
            )
            >= self.relayed_ms
            for member in self.world.members
            if self.world.hostile is None or member is not self.world.hostile.node
        )

    # Durability of acknowledged writes.

    def on_write_acknowledged(self, rows: list[SimJournalRow]) -> None:
        """Record the journal rows whose write was acknowledged to a client."""
        self.acked.extend(rows)

    def on_disk_lost(self, node: Node, lost: Disk) -> None:
        """Exempt the journal rows that existed only on a lost disk from the durability check."""
        memory = self.knowledge[node.host]
        kept = {
            row_hash
            for other in self.world.nodes
            for row_hash in other.disk.ledger.journal_and_archive_row_hashes
        }
        gone = lost.ledger.journal_and_archive_row_hashes - kept
        self.exempt_hashes |= gone
        memory.revoked = set(node.disk.revoked)
        election_state = node.disk.election_state
        memory.load_attendance(election_state)
        memory.term = election_state.highest_term
        memory.head = memory.accepted = JournalTermAndSequence(
            election_state.head_term, election_state.head_sequence
        )

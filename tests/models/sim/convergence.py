"""Convergence checks: what must hold once nodes have been connected for long enough."""

from typing import TYPE_CHECKING

from broker.wire.journal.facts import InviteUsed, MemberJoined, MemberRevoked
from tests.models.sim.ledger import SimJournalRow

if TYPE_CHECKING:
    from tests.models.sim.invariant_oracle import Oracle
    from tests.models.sim.node import Node
    from tests.models.sim.simulated_mesh import World


class ConvergenceChecker:
    """Checks the invariants that must hold once all simulated faults have healed."""

    def __init__(self, world: World, oracle: Oracle) -> None:
        self.world = world
        self.oracle = oracle
        self.fail = oracle.fail

    def list_surviving_key_holders(self) -> list[Node]:
        """Return the CA key holders (primary and standbys) that are not destroyed or revoked."""
        return [node for node in self.world.holders if not self.world.is_destroyed_or_revoked(node)]

    def check_group_has_one_primary(self, nodes: list[Node]) -> None:
        """Check that a connected group of nodes has exactly one primary (invariant 8)."""
        nodes = [node for node in nodes if node.up and not self.world.is_destroyed_or_revoked(node)]
        serving = [node for node in nodes if node.serving]
        if len(serving) > 1:
            self.fail(8, f"several primaries are serving: {[node.host for node in serving]}")
        if not serving and any(self._can_take_over(node, nodes) for node in nodes):
            self.fail(8, f"no primary among {[node.host for node in nodes]}")

    def _can_take_over(self, node: Node, nodes: list[Node]) -> bool:
        """Return whether `node` may take over, having every journal entry known to `nodes`."""
        shown = max(self.oracle.knowledge[other.host].head for other in nodes)
        own = max((other.disk.head.version for other in nodes if other.disk.head), default=shown)
        book = node.disk.ledger
        caught_up = (book.last_term, len(book.rows)) >= max(shown, own)
        alone = len(nodes) == 1 and len(self.world.hosts) > 2
        return not alone and node.key_holder and node.is_running and not node.locked and caught_up

    def can_elect_primary(self) -> bool:
        """Return whether the mesh can elect a primary without an operator."""
        up = [
            node
            for node in self.world.nodes
            if node.up and not self.world.is_destroyed_or_revoked(node)
        ]
        return any(self._can_take_over(node, up) for node in up) or any(n.serving for n in up)

    def check_final_state(self) -> None:
        """Check the mesh's final state once all faults have ended.

        It must have one primary and no lost data (invariants 3, 4, 8 and 9).
        """
        up = [node for node in self.world.nodes if not self.world.is_destroyed_or_revoked(node)]
        self.check_group_has_one_primary(up)
        primary = next((node for node in up if node.serving), None)
        if primary is None:
            self.fail(8, "no primary at the end of the run")
            return
        for node in up:
            leader = node.election.leader
            if node is not primary and (leader is None or leader.host != primary.host):
                self.fail(8, f"{node.host} follows {leader}, not {primary.host}")
        self._check_no_data_lost(primary)

    def _check_no_data_lost(self, primary: Node) -> None:
        promised = self._rows_that_must_survive()
        for node in self.list_surviving_key_holders():
            book = node.disk.ledger
            if book.last_journal_position != primary.disk.ledger.last_journal_position:
                self.fail(4, f"{node.host}'s journal differs from the primary's")
            lost = sorted(promised.keys() - book.hashes)
            if lost:
                self.fail(4, f"{node.host} lost {len(lost)} rows, one is {promised[lost[0]]}")
            facts = [row.fact for row in promised.values()]
            out = {fact.member_id for fact in facts if isinstance(fact, MemberRevoked)}
            if not out <= book.revoked:
                self.fail(3, f"{node.host} lost the revocation of {sorted(out - book.revoked)}")
        for member in self.world.members:
            if not member.destroyed and not primary.disk.ledger.revoked <= member.disk.revoked:
                self.fail(3, f"{member.host} does not know every revocation")
        self._check_invites_used_once(primary)

    def _rows_that_must_survive(self) -> dict[int, SimJournalRow]:
        """Return the acknowledged journal rows, except those that existed only on a lost disk."""
        if self.world.revoked_key_holders:
            # Journal rows that only a revoked node has are never merged.
            known: set[int] = set()
            for node in self.list_surviving_key_holders():
                known |= node.disk.ledger.journal_and_archive_row_hashes
            self.oracle.exempt_hashes |= {row.hash for row in self.oracle.acked} - known
        return {
            row.hash: row for row in self.oracle.acked if row.hash not in self.oracle.exempt_hashes
        }

    def _check_invites_used_once(self, primary: Node) -> None:
        """Check that only the first redeemer of each invite is active (invariant 9)."""
        uses: dict[str, list[tuple[tuple[object, ...], str]]] = {}
        joined, revoked = set(), set()
        for stamp, fact in primary.disk.ledger.stamped.items():
            if isinstance(fact, InviteUsed):
                age = (stamp.at, stamp.term, stamp.sequence, stamp.node, stamp.incarnation)
                uses.setdefault(fact.invite_id, []).append((age, fact.member_id))
            elif isinstance(fact, MemberJoined):
                joined.add(fact.member_id)
            elif isinstance(fact, MemberRevoked):
                revoked.add(fact.member_id)
        for invite, redeemers in uses.items():
            oldest = min(redeemers)[1]
            active = {member for _, member in redeemers if member in joined - revoked}
            if not active <= {oldest}:
                self.fail(9, f"{invite} is used by {sorted(active)}, was {oldest}'s")

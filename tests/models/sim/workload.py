"""The simulated client workload: enrollments, renewals and revocations."""

from typing import TYPE_CHECKING

from broker.common.units import UnixSeconds
from broker.wire.journal.facts import (
    CertificateIssued,
    CertificateRenewed,
    InviteUsed,
    MemberJoined,
    MemberRevoked,
)
from broker.wire.node import NodeEndpoint
from tests.models.sim.ledger import SimJournalRow
from tests.models.sim.network import WORLD

if TYPE_CHECKING:
    from tests.models.sim.node import Node
    from tests.models.sim.simulated_mesh import World

INVITES = 3
INVITE_PERIOD_MS = 40_000
UNSIMULATED_ID_PREFIX = "bb"
"""The member ID prefix for enrolled hosts that have no simulated node."""
NOWHERE = NodeEndpoint("nowhere", (), 0, 0, "nowhere")


class Workload:
    """Sends random client requests to randomly chosen CA key holders."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._number = 0
        self.running = True

    def start(self) -> None:
        """Schedule the first request."""
        self._schedule_next_request()

    def _schedule_next_request(self) -> None:
        net = self.world.net
        net.at(net.now + int(500 + net.rng.random() * 4_000), WORLD, self.send_random_request)

    def send_random_request(self) -> None:
        """Schedule the next request, then send a random request to a random CA key holder."""
        if not self.running:
            return
        self._schedule_next_request()
        rng, holders = self.world.rng, self.world.holders
        node = holders[int(rng.random() * len(holders))]
        if not node.is_running or not node.can_write():
            return
        draw = rng.random()
        if draw < 0.4:
            self.enroll(node)
        elif draw < 0.75:
            self.renew(node)
        else:
            self.revoke(node)

    def enroll(self, node: Node) -> None:
        """Enroll a host with an invite that another primary may accept at the same time."""
        world, rng = self.world, self.world.rng
        if node.election.restriction(node.election_inputs(), node.clock()) != "full":
            return
        # Invites come from a small rotating pool, so both sides of a partition may use one.
        period = world.net.now // INVITE_PERIOD_MS
        invite = f"{period * INVITES + int(rng.random() * INVITES):x}"
        if rng.random() < 0.4:
            invite = f"f{self._allocate_unique_number():x}"
        if node.disk.ledger.used.get(invite):
            return
        world.oracle.check_only_one_primary_can_enroll(node)
        member = f"{UNSIMULATED_ID_PREFIX}{self._allocate_unique_number():x}"
        name = f"paper-{int(rng.random() * 40)}"
        if any(
            host == name and known not in node.disk.ledger.revoked
            for known, host in node.disk.ledger.joined.items()
        ):
            return
        rows = node.write(
            InviteUsed(invite, member, member),
            MemberJoined(member, name, (), "member", NOWHERE, "invite"),
            self._make_certificate_record(member, CertificateIssued),
        )
        self._schedule_write_acknowledgment(node, rows)

    def renew(self, node: Node) -> None:
        """Renew a certificate."""
        member = self._pick_random_active_member(node)
        if member:
            fact = self._make_certificate_record(member, CertificateRenewed)
            self._schedule_write_acknowledgment(node, node.write(fact))

    def revoke(self, node: Node) -> None:
        """Revoke a member."""
        member = self._pick_random_active_member(node)
        if member:
            host = node.disk.ledger.joined[member]
            self._schedule_write_acknowledgment(
                node, node.write(MemberRevoked(member, host, "lost"))
            )

    def _pick_random_active_member(self, node: Node) -> str:
        book = node.disk.ledger
        paper = [
            m for m in book.joined if m[:2] == UNSIMULATED_ID_PREFIX and m not in node.disk.revoked
        ]
        return paper[int(self.world.rng.random() * len(paper))] if paper else ""

    def _make_certificate_record(
        self, member: str, kind: type[CertificateIssued | CertificateRenewed]
    ) -> CertificateIssued | CertificateRenewed:
        serial = f"{self._allocate_unique_number():x}"
        at = UnixSeconds(self.world.net.now // 1000)
        later = UnixSeconds(at + 100)
        if kind is CertificateIssued:
            return CertificateIssued(member, serial, member, at, later, later, b"")
        return CertificateRenewed(member, serial, member, at, later, later, b"", "")

    def _schedule_write_acknowledgment(self, node: Node, rows: list[SimJournalRow]) -> None:
        """Acknowledge the journal rows after a write delay, if the node is still primary then."""
        net = self.world.net
        due = net.now + 5 + int(net.rng.random() * 50)
        net.at(due, node.index, self._acknowledge_if_still_primary, node, rows, node.life)

    def _acknowledge_if_still_primary(
        self, node: Node, rows: list[SimJournalRow], life: int
    ) -> None:
        if life == node.life and not node.write_blocker() and node.election.term == rows[0].term:
            self.world.oracle.on_write_acknowledged(rows)

    def _allocate_unique_number(self) -> int:
        self._number += 1
        return self._number

"""A clone of a member running beside the original is reported and cannot change the roster."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.common.clock import wall_clock_s
from broker.server.rules.failover_election.clone_detection import (
    ALTERNATION_WINDOW_MS,
    RESTART_GRACE_MS,
)
from broker.wire.base import Ack
from broker.wire.hosts.renewal import ForceRenewal
from broker.wire.hosts.roster import (
    GetHeartbeatPlan,
    HeartbeatAnswer,
    HeartbeatPlan,
    RecordHeartbeat,
    ReportHeartbeatReply,
)
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.processes.work import LeaseWork, LeaseWorkReply
from tests.support.mesh.clones import start_cloned_node
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.notification_helpers import list_notified_events, mesh_with_notifications

HEARTBEAT_INTERVAL_MS = 10_000
DETECTION_MS = RESTART_GRACE_MS + 5 * HEARTBEAT_INTERVAL_MS
FIRST, SECOND, THIRD = "10.0.0.5", "10.0.0.9", "10.0.0.11"


@dataclass
class NodeAtAddress:
    """A node that runs at a given address. It may be a clone of another node."""

    node: InProcessNode
    address: str

    def beat(self, atlas: InProcessNode) -> HeartbeatAnswer:
        """Send a heartbeat with this machine's address and process the reply."""
        plan = self.node.ask(Service.HEARTBEAT, GetHeartbeatPlan(), HeartbeatPlan)
        assert plan.endpoint is not None
        heartbeat = RecordHeartbeat(
            peer=replace(self.node.peer, address=self.address),
            pin=plan.pin,
            served_serial=plan.served_serial,
            served_not_after=plan.served_not_after,
            served=plan.served,
            endpoint=replace(plan.endpoint, addresses=(self.address,)),
            clock=wall_clock_s(),
            bundle_sequence=plan.bundle_sequence,
            term=plan.term,
            life=plan.life,
        )
        answer = atlas.ask(Service.GATEWAY, heartbeat, HeartbeatAnswer)
        self.node.ask(Service.HEARTBEAT, ReportHeartbeatReply("atlas", answer), Ack)
        return answer

    def warnings(self) -> list[str]:
        """Return the status warnings that say this machine is a clone."""
        return [
            text for text in get_status_warnings(self.node) if text.startswith("another machine")
        ]


@pytest.fixture
def mesh(home: Path) -> Iterator[InProcessMesh]:
    """A primary with notifications enabled, and one member."""
    with mesh_with_notifications(home, "cedar") as opened_mesh:
        yield opened_mesh


def get_status_warnings(node: InProcessNode) -> tuple[str, ...]:
    return node.ask(Service.CONSOLE, GetStatus(), StatusView).warnings


def get_cloned_member_warnings(node: InProcessNode) -> list[str]:
    """Return the status warnings about cloned members on a primary or standby."""
    return [text for text in get_status_warnings(node) if text.startswith("two machines run as")]


def advance_clock_sending_heartbeats(
    mesh: InProcessMesh, ms: int, *machines: NodeAtAddress
) -> None:
    """Advance the clock while the machines send heartbeats in turn."""
    for _ in range(ms // HEARTBEAT_INTERVAL_MS):
        for machine in machines:
            mesh.clock.advance(HEARTBEAT_INTERVAL_MS // len(machines))
            mesh["atlas"].tick()
            machine.beat(mesh["atlas"])


def get_member_address_in_roster(mesh: InProcessMesh) -> str:
    """Return cedar's address in the roster."""
    member = mesh["atlas"].broker.ledger.member_by_host("cedar")
    assert member is not None
    return member.endpoint.addresses[0]


@pytest.mark.long
def test_clone_is_detected_reported_and_stops_causing_journal_writes(mesh: InProcessMesh) -> None:
    atlas, original = mesh["atlas"], NodeAtAddress(mesh["cedar"], FIRST)
    advance_clock_sending_heartbeats(mesh, 2 * RESTART_GRACE_MS, original)
    copy = NodeAtAddress(start_cloned_node(mesh, "cedar"), SECOND)
    advance_clock_sending_heartbeats(mesh, DETECTION_MS, original, copy)
    head = atlas.broker.ledger.head.sequence
    advance_clock_sending_heartbeats(mesh, 10 * HEARTBEAT_INTERVAL_MS, original, copy)
    assert atlas.broker.ledger.head.sequence == head
    assert get_member_address_in_roster(mesh) == FIRST
    [primary_warning] = get_cloned_member_warnings(atlas)
    assert f"{FIRST} and {SECOND}" in primary_warning
    assert "certmesh join --again --node-name cedar-2 INVITE" in primary_warning
    assert list_notified_events(atlas) == [("member.doubled", "cedar")]
    [clone_warning] = copy.warnings()
    assert FIRST in clone_warning
    assert "certmesh join --again --node-name cedar-2 INVITE" in clone_warning
    assert original.warnings() == []


@pytest.mark.long
def test_clone_does_not_renew_certificate(mesh: InProcessMesh) -> None:
    """If the clone renewed, the CA would track a certificate that the original lacks."""
    original = NodeAtAddress(mesh["cedar"], FIRST)
    advance_clock_sending_heartbeats(mesh, 2 * RESTART_GRACE_MS, original)
    copy = NodeAtAddress(start_cloned_node(mesh, "cedar"), SECOND)
    advance_clock_sending_heartbeats(mesh, DETECTION_MS, original, copy)
    for machine, renews in ((copy, False), (original, True)):
        machine.node.ask(Service.CONSOLE, ForceRenewal(""), Ack)
        lease = machine.node.ask(Service.RENEWAL, LeaseWork(), LeaseWorkReply).lease
        assert (lease is not None) == renews


@pytest.mark.long
def test_original_is_still_identified_after_restart_of_any_node(
    mesh: InProcessMesh,
) -> None:
    original = NodeAtAddress(mesh["cedar"], FIRST)
    advance_clock_sending_heartbeats(mesh, 2 * RESTART_GRACE_MS, original)
    copy = NodeAtAddress(start_cloned_node(mesh, "cedar"), SECOND)
    advance_clock_sending_heartbeats(mesh, DETECTION_MS, copy, original)
    for node in (original.node, copy.node, mesh["atlas"]):
        node.restart()
        advance_clock_sending_heartbeats(mesh, 2 * DETECTION_MS, copy, original)
        assert (len(copy.warnings()), len(original.warnings())) == (1, 0)
        assert get_member_address_in_roster(mesh) == FIRST


@pytest.mark.parametrize("restarts", [False, True], ids=["on two networks", "moved and restarted"])
def test_machine_that_changes_address_is_not_reported_as_clone(
    mesh: InProcessMesh, *, restarts: bool
) -> None:
    laptop, address = mesh["cedar"], FIRST
    for number in range(12):
        address = (FIRST, SECOND, THIRD)[number // 4 if restarts else number % 2]
        if restarts and number % 4 == 0:
            laptop.restart()
        advance_clock_sending_heartbeats(
            mesh, HEARTBEAT_INTERVAL_MS, NodeAtAddress(laptop, address)
        )
    assert get_cloned_member_warnings(mesh["atlas"]) == []
    assert get_member_address_in_roster(mesh) == address


@pytest.mark.long
def test_clone_warning_clears_when_clone_stops(mesh: InProcessMesh) -> None:
    original = NodeAtAddress(mesh["cedar"], FIRST)
    advance_clock_sending_heartbeats(mesh, 2 * RESTART_GRACE_MS, original)
    copy = NodeAtAddress(start_cloned_node(mesh, "cedar"), SECOND)
    advance_clock_sending_heartbeats(mesh, DETECTION_MS, original, copy)
    assert get_cloned_member_warnings(mesh["atlas"])
    advance_clock_sending_heartbeats(mesh, ALTERNATION_WINDOW_MS + HEARTBEAT_INTERVAL_MS, original)
    assert get_cloned_member_warnings(mesh["atlas"]) == []
    assert mesh["atlas"].broker.ledger.count_alerts("member.doubled") == 0

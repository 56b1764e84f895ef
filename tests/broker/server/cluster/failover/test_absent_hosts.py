"""Hosts that are switched off, shut down, restarted, or back with an expired certificate."""

import pytest
from msgspec.structs import replace

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import MeshError, NotAMemberError, PeerUnreachableError
from broker.common.runtime import restart_note
from broker.server.engine.core.caller import Tick
from broker.server.engine.peers import presence
from broker.server.holders.revocation_publishing.certainty import find_doubt
from broker.wire.base import Ack
from broker.wire.cluster.failover import (
    ListStandbys,
    PromoteNode,
    PromotionAnswer,
    StandbyListView,
    StepDown,
    StepDownAnswer,
)
from broker.wire.cluster.failover_probes import HelloAnswer, KeyHolderProbe, ReportProbeResults
from broker.wire.events import RoleChanged
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from broker.wire.reasons import Reason
from tests.support.mesh.failover_helpers import get_role_report
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from workers.failover.probe_rules import make_probe_result

pytestmark = pytest.mark.long
SETTLE_MS = 10_000


@pytest.fixture
def servers(mesh: InProcessMesh) -> InProcessMesh:
    """The primary atlas and the standby birch, while the member cedar is off."""
    mesh.run(2_000)
    mesh["cedar"].down = True
    mesh.run(SETTLE_MS)
    return mesh


def shut_down(mesh: InProcessMesh, host: str) -> None:
    node = mesh[host]
    node.broker.events.clear()
    node.ask(Service.WATCHDOG, StepDown("pool stop", closing=True), StepDownAnswer)
    if any(isinstance(event, RoleChanged) for event in node.broker.events):
        mesh.probe(node)
    mesh.send_heartbeats(node)
    node.down = True


def doubt(node: InProcessNode) -> str:
    moment = Tick(now_ms=boottime_ms(), now=wall_clock_s())
    return find_doubt(node.broker.subsystems.roster.publishing, moment)


def switch_member_on_briefly(mesh: InProcessMesh) -> None:
    mesh["cedar"].down = False
    mesh.run(2_000)
    mesh["cedar"].down = True


def test_standby_remembers_the_absence_across_a_restart(servers: InProcessMesh) -> None:
    servers["atlas"].down = True
    servers["birch"].restart()
    servers.run(SETTLE_MS)
    assert servers["birch"].phase == "caretaking"


@pytest.mark.parametrize("reaches_standby", [True, False])
def test_cut_off_standby_waits_once_the_member_is_back(
    servers: InProcessMesh, *, reaches_standby: bool
) -> None:
    if not reaches_standby:
        servers.partition("birch", "cedar")
    switch_member_on_briefly(servers)
    servers.partition("birch", "atlas")
    servers.run(SETTLE_MS)
    assert servers["birch"].phase == "suspecting"


@pytest.mark.parametrize(("stopped", "survivor"), [("birch", "atlas"), ("atlas", "birch")])
def test_survivor_is_unrestricted_until_the_next_unannounced_loss(
    servers: InProcessMesh, stopped: str, survivor: str
) -> None:
    shut_down(servers, stopped)
    switch_member_on_briefly(servers)
    shut_down(servers, survivor)
    servers[survivor].restart()
    servers.run(SETTLE_MS)
    assert doubt(servers[survivor]) == ""

    servers[stopped].restart()
    servers.run(2_000)
    servers[stopped].down = True
    servers.run(SETTLE_MS)
    assert doubt(servers[survivor]) == "isolated"


@pytest.mark.parametrize(("first", "second"), [("birch", "atlas"), ("atlas", "birch")])
def test_first_to_stop_returns_alone_as_a_caretaker(
    servers: InProcessMesh, first: str, second: str
) -> None:
    shut_down(servers, first)
    shut_down(servers, second)
    servers[first].restart()
    servers.run(SETTLE_MS)
    assert servers[first].phase == "caretaking"


@pytest.mark.parametrize(("first", "second"), [("birch", "atlas"), ("atlas", "birch")])
def test_first_to_stop_needs_no_witness_after_all_hosts_stopped_together(
    servers: InProcessMesh, first: str, second: str
) -> None:
    switch_member_on_briefly(servers)
    shut_down(servers, first)
    shut_down(servers, second)
    servers[first].restart()
    servers.run(2_000)
    servers[first].restart()
    servers.run(SETTLE_MS)
    assert servers[first].phase == "caretaking"


def test_clean_stop_is_forgotten_at_the_first_contact(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    shut_down(mesh, "birch")
    mesh.partition("birch", "atlas")
    mesh["birch"].restart()
    mesh.run(SETTLE_MS)
    assert mesh["birch"].phase == "following"
    mesh.partition("birch", "cedar")
    mesh["birch"].restart()
    mesh.run(SETTLE_MS)
    assert mesh["birch"].phase == "suspecting"


def test_rebooting_a_cut_off_standby_does_not_promote_it(mesh: InProcessMesh) -> None:
    mesh.run(2_000)
    mesh.partition("birch", "atlas")
    mesh.partition("birch", "cedar")
    mesh.run(SETTLE_MS)
    for _ in range(2):
        shut_down(mesh, "birch")
        mesh["birch"].restart()
    mesh.run(SETTLE_MS)
    assert mesh["birch"].phase == "suspecting"


@pytest.mark.parametrize("announced", [True, False])
def test_primary_hands_over_after_quick_restarts_of_the_standby(
    servers: InProcessMesh, *, announced: bool
) -> None:
    birch = servers["birch"]
    for _ in range(3):
        if announced:
            shut_down(servers, "birch")
        birch.down = True
        servers.run(2_000)
        birch.restart()
        servers.probe(birch)
    stop = StepDown("pool stop", closing=True)
    assert servers["atlas"].ask(Service.WATCHDOG, stop, StepDownAnswer).successor == "birch"


def test_standby_that_boots_after_the_primary_has_no_blocked_port(servers: InProcessMesh) -> None:
    def get_state() -> str:
        return atlas.ask(Service.CONSOLE, ListStandbys(), StandbyListView).lines[1].state

    atlas, birch = servers["atlas"], servers["birch"]
    birch.down = True
    atlas.restart()
    servers.run(SETTLE_MS)
    birch.restart()
    for work in (servers.probe, servers.sync, servers.probe):
        work(birch)
    assert get_state() == "unready"
    servers.run(SETTLE_MS)
    assert get_state() == "ready"


def test_stopped_standby_is_offline_at_once(servers: InProcessMesh) -> None:
    def is_offline() -> bool:
        node = servers["atlas"].broker.subsystems.roster.node
        return presence.is_offline(node, node.ledger.member_by_host("birch"), wall_clock_s())

    shut_down(servers, "birch")
    assert is_offline()
    servers["birch"].restart()
    servers.run(2_000)
    assert not is_offline()


def test_announcement_that_arrives_after_the_return_is_ignored(servers: InProcessMesh) -> None:
    shut_down(servers, "birch")
    late = KeyHolderProbe(peer=servers["birch"].peer, claim=get_role_report(servers, "birch"))
    servers["birch"].restart()
    servers.run(2_000)
    servers.partition("atlas", "birch")
    servers["atlas"].ask(Service.GATEWAY, late, HelloAnswer)
    servers.run(SETTLE_MS)
    assert doubt(servers["atlas"]) == "isolated"


def test_member_does_not_undo_the_operators_confirmation(servers: InProcessMesh) -> None:
    servers["birch"].down = True
    servers.run(SETTLE_MS)
    servers["atlas"].ask(Service.CONSOLE, PromoteNode(operator="ann"), PromotionAnswer)
    switch_member_on_briefly(servers)
    servers.run(SETTLE_MS)
    assert doubt(servers["atlas"]) == ""


@pytest.mark.parametrize(("returns", "phase"), [(True, "following"), (False, "caretaking")])
def test_restart_keeps_the_role_if_the_primary_returns(
    servers: InProcessMesh, phase: str, *, returns: bool
) -> None:
    restart_note.write(servers["atlas"].broker.paths)
    shut_down(servers, "atlas")
    assert not get_role_report(servers, "atlas").stopping
    if returns:
        servers["atlas"].restart()
    servers.run(SETTLE_MS)
    assert servers["birch"].phase == phase


@pytest.mark.parametrize(
    ("error", "phase"),
    [
        (NotAMemberError("TLS alert"), "suspecting"),
        (PeerUnreachableError("closed", reason=Reason.PEER_HUNG_UP), "suspecting"),
        (PeerUnreachableError("its certificate has expired too"), "caretaking"),
    ],
)
def test_expired_standby_leaves_a_primary_that_answers_alone(
    servers: InProcessMesh, error: MeshError, phase: str
) -> None:
    birch = servers["birch"]
    birch.peer = replace(birch.peer, not_after=wall_clock_s())
    birch.restart()
    servers.partition("atlas", "birch")
    primary = birch.broker.subsystems.node.get_other_key_holder_endpoints()["atlas"]
    for _ in range(10):
        birch.ask(Service.FAILOVER, ReportProbeResults((make_probe_result(primary, error),)), Ack)
        servers.run(1_000)
    assert birch.phase == phase
    problems = birch.ask(Service.CONSOLE, GetStatus(), StatusView).problems
    assert "primary.silent" not in {problem.code for problem in problems}
    servers.run(SETTLE_MS)
    assert birch.phase == "caretaking"

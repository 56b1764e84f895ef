"""`NodeView`, which the workers act on, reflects changes in the node's state."""

from pathlib import Path

from broker.common.units import UnixSeconds
from broker.server.rules.failover_election.inputs import Leader
from broker.wire.base import Ack
from broker.wire.hosts.renewal import ReportOwnCertificate
from broker.wire.ids import Service
from broker.wire.node import GetNode, GetStatus, NodeView, StatusView
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import InProcessMesh, install_fake_clock


def test_node_view_shows_new_primary_when_its_name_arrives_after_the_trust_bundle(
    home: Path,
) -> None:
    """A member can get a new term's trust bundle before the heartbeat that names the primary."""
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "birch", "cedar")
        mesh.nominate_standby("birch")
        mesh.run(2_000)
        assert get_primary_seen_by(mesh, "cedar") == "atlas"
        election = mesh["cedar"].broker.subsystems.node.election
        assert election is not None
        election.leader = Leader("birch", election.term + 1)
        assert get_primary_seen_by(mesh, "cedar") == "birch"


def get_primary_seen_by(mesh: InProcessMesh, host: str) -> str:
    """Return the primary's name according to the `NodeView` of `host`."""
    view = mesh[host].ask(Service.RENEWAL, GetNode(), NodeView)
    assert view.mesh is not None
    assert view.mesh.primary is not None
    return view.mesh.primary.host


def test_status_without_certificate_has_no_validity_dates(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    none = ReportOwnCertificate(False, "", UnixSeconds(0), UnixSeconds(0), "unknown", "")
    broker.ask(Service.RENEWAL, none, Ack)
    own = broker.ask(Service.CONSOLE, GetStatus(), StatusView).own
    assert own is not None
    assert (own.not_before, own.not_after) == (None, None)

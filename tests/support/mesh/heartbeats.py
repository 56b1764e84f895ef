"""Build the heartbeat request of a member."""

from broker.common.clock import wall_clock_s
from broker.wire.hosts.roster import (
    RecordHeartbeat,
)
from tests.support.mesh.in_process_mesh import InProcessMesh


def make_heartbeat_request(mesh: InProcessMesh, host: str = "dune") -> RecordHeartbeat:
    subsystems = mesh["atlas"].broker.subsystems
    assert subsystems.node.membership is not None
    return RecordHeartbeat(
        peer=mesh[host].peer,
        pin=subsystems.node.membership.pin,
        served_serial="",
        served_not_after=None,
        served="unknown",
        endpoint=None,
        clock=wall_clock_s(),
        bundle_sequence=0,
        term=1,
    )

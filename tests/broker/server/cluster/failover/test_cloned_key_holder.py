"""A disk clone of a primary or standby that runs beside the original is detected and reported."""

from pathlib import Path

import pytest

from broker.server.rules.failover_election.clone_detection import (
    ALTERNATION_WINDOW_MS,
    RESTART_GRACE_MS,
)
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.clones import start_cloned_node
from tests.support.mesh.in_process_mesh import InProcessMesh, InProcessNode
from tests.support.mesh.notification_helpers import list_notified_events, mesh_with_notifications

DETECTION_MS = RESTART_GRACE_MS + 20_000
STRIDE_MS = 2_000
"""Short enough to cause no failover: the test meshes' grace period is three times as long."""


def run_in_coarse_steps(mesh: InProcessMesh, ms: int) -> None:
    """Run the mesh for `ms` in coarse steps."""
    for _ in range(ms // STRIDE_MS):
        mesh.clock.advance(STRIDE_MS)
        mesh.step_all_nodes()


def get_cloned_node_warnings(node: InProcessNode) -> list[str]:
    """Return the warnings about cloned machines in a node's status."""
    view = node.ask(Service.CONSOLE, GetStatus(), StatusView)
    return [text for text in view.warnings if text.startswith("two machines run as ")]


@pytest.mark.parametrize("host", ["atlas", "birch"])
def test_cloned_ca_key_holder_is_reported_in_the_status_of_every_ca_key_holder(
    mesh: InProcessMesh, host: str
) -> None:
    copy = start_cloned_node(mesh, host)
    run_in_coarse_steps(mesh, DETECTION_MS)
    for node in (mesh["atlas"], mesh["birch"], copy):
        (warning,) = get_cloned_node_warnings(node)
        assert warning.startswith(f"two machines run as {host}")
        assert f"certmesh host revoke {host}" in warning


@pytest.mark.long
def test_repeated_restarts_cause_no_clone_warning(mesh: InProcessMesh) -> None:
    for host in ("atlas", "birch", "birch", "atlas", "birch"):
        mesh[host].restart()
        run_in_coarse_steps(mesh, RESTART_GRACE_MS // 2)
    run_in_coarse_steps(mesh, DETECTION_MS)
    assert [get_cloned_node_warnings(mesh[host]) for host in ("atlas", "birch")] == [[], []]


@pytest.mark.long
def test_clone_causes_one_notification_and_the_alert_clears_when_the_clone_stops(
    home: Path,
) -> None:
    with mesh_with_notifications(home, "birch") as mesh:
        mesh.nominate_standby("birch")
        copy = start_cloned_node(mesh, "birch")
        run_in_coarse_steps(mesh, 2 * DETECTION_MS)
        assert list_notified_events(mesh["atlas"]) == [("member.doubled", "birch")]
        copy.down = True
        run_in_coarse_steps(mesh, ALTERNATION_WINDOW_MS + STRIDE_MS)
        assert not get_cloned_node_warnings(mesh["atlas"])
        assert mesh["atlas"].broker.ledger.count_alerts("member.doubled") == 0

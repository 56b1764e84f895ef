"""`ssh enable` restarts the node's unit, which makes a primary hand over its role."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from broker.cli.ssh.install import wait_until_restarted
from broker.cli.terminal import polling
from broker.wire.cluster.failover import StepDown, StepDownAnswer
from broker.wire.ids import Service
from broker.wire.node import GetNode, NodeView
from tests.support.mesh.in_process_mesh import STEP_MS, InProcessMesh, install_fake_clock


@pytest.mark.long
@pytest.mark.parametrize("was_primary", [True, False])
def test_only_a_former_primary_waits_for_the_election_after_a_missed_handover(
    home: Path, monkeypatch: pytest.MonkeyPatch, *, was_primary: bool
) -> None:
    monkeypatch.setattr(polling, "POLL_INTERVAL_MS", 0)
    with install_fake_clock() as clock:
        mesh = InProcessMesh.open(home, clock, "birch", "cedar")
        mesh.nominate_standby("birch")
        mesh.run(3_000)
        atlas = mesh["atlas"]
        atlas.ask(Service.WATCHDOG, StepDown(operator="pool stop", closing=True), StepDownAnswer)
        atlas.restart()  # before birch has received the final leader heartbeat

        def call(request: GetNode) -> NodeView:
            mesh.run(STEP_MS)
            return atlas.ask(Service.CONSOLE, request, NodeView)

        wait_until_restarted(cast("Any", SimpleNamespace(call=call)), was_primary=was_primary)
        has_primary = any(map(mesh.is_active_primary, mesh.nodes.values()))
        assert has_primary == was_primary

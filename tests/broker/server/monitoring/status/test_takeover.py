"""The status predicts what the election then does."""

import pytest
from msgspec.structs import force_setattr

from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import TIMERS

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("third", "failover", "mode", "phase"),
    [
        ("online", {}, "automatic", "serving"),
        ("offline", {}, "caretaker", "caretaking"),
        ("offline", {"lone_pair": "wait"}, "manual", "suspecting"),
        ("online", {"mode": "witnessed", "witnesses": 2}, "unwitnessed", "suspecting"),
        ("online", {"mode": "manual"}, "manual", "suspecting"),
        ("", {}, "caretaker", "caretaking"),
        ("", {"lone_pair": "wait"}, "manual", "suspecting"),
    ],
)
def test_prediction_comes_true(
    third: str, failover: dict[str, object], mode: str, phase: str, make_mesh: MakeMesh
) -> None:
    mesh = make_mesh("birch", *(["cedar"] if third else []), failover=TIMERS["failover"] | failover)
    mesh.nominate_standby("birch")
    # Only the standby's settings count.
    own = mesh["atlas"].broker.subsystems.node.settings.failover
    force_setattr(own, "mode", "automatic" if failover else "manual")
    force_setattr(own, "lone_pair", "take-over")

    def predict() -> set[str]:
        views = (mesh[h].ask(Service.CONSOLE, GetStatus(1), StatusView) for h in ("atlas", "birch"))
        return {view.takeover.mode for view in views}

    mesh.run(3_000)  # the members learn of the standby
    if third == "offline":
        mesh["cedar"].down = True
        mesh.run(120_000, until=lambda: predict() == {mode})
    assert predict() == {mode}
    mesh["atlas"].down = True
    mesh.run(12_000)
    assert mesh["birch"].phase == phase
    outlook = mesh["birch"].ask(Service.CONSOLE, GetStatus(1), StatusView).takeover
    assert ("standby.blocked" in {p.code for p in outlook.obstacles}) == (phase == "suspecting")


@pytest.mark.parametrize("successor", ["birch", "cedar"])
def test_successor_serves_within_the_predicted_time(successor: str, make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch", "cedar", "dune")
    mesh.nominate_standby("birch")
    mesh.nominate_standby("cedar")
    mesh["birch"].down = successor != "birch"
    mesh.run(8_000)
    succession = mesh["atlas"].ask(Service.CONSOLE, GetStatus(1), StatusView).takeover.succession
    assert succession.host == successor
    mesh["atlas"].down = True
    mesh.run(succession.takeover_ms)
    assert mesh[successor].phase == "serving"

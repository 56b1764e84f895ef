"""A standby names the primary only if that node answers."""

from types import SimpleNamespace
from typing import Any

import pytest

from broker.cli.node.primary_change_messages import print_other_node_is_primary_note
from broker.common.sentences import Sentence
from broker.wire.cluster.failover import StandbyListView
from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import InProcessNode


def list_notes(node: InProcessNode) -> list[str]:
    notes = []
    ctx: Any = SimpleNamespace(screen=SimpleNamespace(print_note=notes.append), format_command=str)
    api: Any = SimpleNamespace(call=lambda ask: node.ask(Service.CONSOLE, ask, StandbyListView))
    print_other_node_is_primary_note(ctx, api)
    return [Sentence(note).text for note in notes]


@pytest.mark.long
def test_restarted_standby_does_not_name_a_primary_that_is_gone(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    mesh.nominate_standby("birch")
    mesh.run(1_000)
    assert list_notes(mesh["atlas"]) == []
    [note] = list_notes(mesh["birch"])
    assert "atlas is the primary" in note
    mesh["atlas"].down = True
    mesh["birch"].restart()
    assert list_notes(mesh["birch"]) == []

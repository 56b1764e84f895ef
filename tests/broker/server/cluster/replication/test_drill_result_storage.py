"""Storing and listing the results of the drills run on this node."""

from pathlib import Path

from broker.server.cluster.replication.standbys import LOCAL_DRILLS
from broker.wire.base import Ack
from broker.wire.cluster.failover import ListStandbys, RecordDrillResult, StandbyListView
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker


def _list_drill_results(broker: InProcessBroker) -> list[tuple[str, str, str, str]]:
    view = broker.ask(Service.CONSOLE, ListStandbys(), StandbyListView)
    return [(one.drill, one.verdict, one.said, one.operator) for one in view.drills]


def test_undecodable_drill_results_do_not_break_list_standbys(home: Path) -> None:
    """A later release may store drills that this one does not know."""
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ledger.begin()
    broker.ledger.set_local_value(LOCAL_DRILLS, b"\x81\xa5lines\x91\xc0")
    broker.ledger.commit()
    assert _list_drill_results(broker) == []


def test_latest_result_of_each_drill_survives_restart(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    assert _list_drill_results(broker) == []
    for drill in (
        RecordDrillResult("restore", "fail", "the drill failed", "ann"),
        RecordDrillResult("primary-loss", "pass", "this mesh survives", "ann"),
        RecordDrillResult("restore", "pass", "it can be brought back", "ben"),
    ):
        broker.ask(Service.CONSOLE, drill, Ack)
    broker.crash()
    assert _list_drill_results(broker) == [
        ("restore", "pass", "it can be brought back", "ben"),
        ("primary-loss", "pass", "this mesh survives", "ann"),
    ]

"""Each drill records its result with the broker, for the dashboard."""

import pytest

from broker.wire.cluster.failover import ListStandbys, StandbyListView
from broker.wire.ids import Service
from tests.support.cli.cli_runner import Certmesh
from tests.support.mesh.in_process_broker import InProcessBroker


@pytest.mark.long
@pytest.mark.parametrize("line", ["drill primary-loss", "drill expiry", "drill restore"])
def test_drill_records_its_result(
    real_broker: InProcessBroker, certmesh: Certmesh, line: str
) -> None:
    words = line.split()
    certmesh(*words)
    [result] = real_broker.ask(Service.CONSOLE, ListStandbys(), StandbyListView).drills
    assert result.drill == words[1]

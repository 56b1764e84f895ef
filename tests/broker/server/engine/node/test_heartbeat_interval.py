"""How the heartbeat interval follows the size of the mesh."""

import pytest

from broker.server.engine.peers.presence import scale_heartbeat_interval_ms


@pytest.mark.parametrize(
    ("members", "interval_s"), [(2, 10), (400, 10), (1_000, 25), (10_000, 50), (100_000, 100)]
)
def test_heartbeat_interval_grows_with_the_mesh(members: int, interval_s: int) -> None:
    assert scale_heartbeat_interval_ms(10_000, members) == interval_s * 1000

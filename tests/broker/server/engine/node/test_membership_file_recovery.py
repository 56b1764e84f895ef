"""Recovery of a membership file that was corrupted, for example by a power failure."""

from pathlib import Path

import pytest

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import LedgerDamagedError
from broker.server.engine.node.membership import read_membership
from broker.server.periodic import PeriodicTasks
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.mesh.in_process_mesh import install_fake_clock


@pytest.mark.parametrize("left", [b"", b'{"mesh_id": "01'], ids=["empty", "truncated"])
def test_corrupt_membership_file_is_rebuilt_at_startup(home: Path, left: bytes) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.crash()
    before = broker.paths.membership.read_bytes()
    broker.paths.membership.write_bytes(left)
    broker.crash()
    assert broker.paths.membership.read_bytes() == before
    assert broker.subsystems.node.membership == read_membership(broker.paths)


def test_corrupt_membership_file_is_rebuilt_while_broker_runs(home: Path) -> None:
    with install_fake_clock() as clock:
        broker = InProcessBroker.create_with_new_mesh(home)
        before = broker.paths.membership.read_bytes()
        broker.paths.membership.write_bytes(b"")
        ticks = PeriodicTasks(broker.subsystems)
        clock.advance(2_000)
        batch = broker.dispatcher.start_request_batch()
        ticks.run(batch, boottime_ms(), wall_clock_s())
        broker.dispatcher.finish(batch, [])
        assert broker.paths.membership.read_bytes() == before


def test_corrupt_membership_file_without_ledger_copy_fails_startup(home: Path) -> None:
    """Treating a corrupt membership file as "no mesh" would let `init` overwrite the node."""
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ledger.begin()
    broker.ledger.set_local_value("membership", b"")
    broker.ledger.commit()
    broker.paths.membership.write_bytes(b"")
    with pytest.raises(LedgerDamagedError, match="damaged"):
        broker.crash()


def test_member_recreates_empty_ledger_file(make_mesh: MakeMesh) -> None:
    """A member has no journal, so its ledger is only a cache."""
    mesh = make_mesh("cedar")
    cedar = mesh["cedar"]
    cedar.restart(lambda: cedar.broker.paths.ledger.write_bytes(b""))
    mesh.run(5_000)
    assert cedar.role == "member"
    assert cedar.broker.subsystems.node.mesh_view.bundle is not None

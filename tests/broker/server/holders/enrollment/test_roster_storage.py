"""Roster storage: corruption is detected, and heartbeats cause no writes."""

from pathlib import Path

import msgspec
import pytest

from broker.common.errors import LedgerDamagedError, MeshExistsError
from broker.server.ledger.ledger import Ledger
from broker.server.subcommands.create import create_mesh
from broker.wire.hosts.roster import HeartbeatAnswer
from broker.wire.ids import Service
from tests.support.ledger.ledger_helpers import sqlite_connection
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.heartbeats import make_heartbeat_request
from tests.support.mesh.in_process_broker import PASSPHRASE, InProcessBroker
from tests.support.mesh.mesh_params import create_mesh_params


@pytest.mark.parametrize(
    "damage", [b"", b"not a database at all", b"SQLite format 3\x00" + b"\xff" * 500]
)
def test_corrupt_ledger_is_reported_as_damaged_and_blocks_mesh_creation(
    damage: bytes, home: Path
) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ledger.close()
    for tail in ("-wal", "-shm"):
        Path(f"{broker.paths.ledger}{tail}").unlink(missing_ok=True)
    broker.paths.ledger.write_bytes(damage)

    with pytest.raises(LedgerDamagedError) as raised:
        Ledger.open(broker.paths.ledger, node="atlas")
    assert "backup" in raised.value.hint
    assert broker.paths.ledger.read_bytes() == damage
    params = create_mesh_params("home", PASSPHRASE, settings=broker.settings)
    with pytest.raises(MeshExistsError):
        create_mesh(broker.settings, broker.paths, params)


def test_member_heartbeat_does_not_write_to_ledger(make_mesh: MakeMesh) -> None:
    mesh = make_mesh("birch")
    mesh.run(3_000)
    atlas = mesh["atlas"].broker
    beat = make_heartbeat_request(mesh, "birch")
    atlas.ask(Service.GATEWAY, beat, HeartbeatAnswer)
    written = (atlas.ledger.head, sqlite_connection(atlas.ledger).total_changes)
    for second in range(50):
        again = msgspec.structs.replace(beat, clock=beat.clock + second)
        atlas.ask(Service.GATEWAY, again, HeartbeatAnswer)
    assert (atlas.ledger.head, sqlite_connection(atlas.ledger).total_changes) == written

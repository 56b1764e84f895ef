"""CA rollover with a shared PostgreSQL ledger: the key is still sent from node to node."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.wire.base import Ack
from broker.wire.cluster.failover import RemoveStandby
from broker.wire.hosts.roster import RevocationAnswer, RevokeMember
from broker.wire.ids import Service
from broker.wire.node import GetStatus, StatusView
from tests.broker.server.authority.key_distribution import (
    find_decryptable_journal_secrets,
    unlock_with_credential,
)
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.postgres_lease import expire_leader_lease
from tests.support.mesh.rollover_mesh import RolloverMesh, get_issuing_root_fingerprint
from tests.support.mesh.rollover_steps import (
    read_active_ca_fingerprint,
    read_inactive_ca_fingerprints,
    start_rollover,
    wait_until_old_ca_is_retired,
)
from tests.support.postgres_cluster import PostgresCluster


@pytest.fixture
def mesh(home: Path, cluster: PostgresCluster) -> Iterator[RolloverMesh]:
    """Primary atlas, standby borea and member pi, sharing one PostgreSQL database."""
    cluster.run_sql("DROP DATABASE IF EXISTS mesh")
    cluster.run_sql("CREATE DATABASE mesh")
    with install_fake_clock() as clock:
        database = {"database": cluster.address("mesh")}
        rollover_mesh = RolloverMesh.begin(home, clock, "borea", "pi", broker=database)
        rollover_mesh.nominate_standby("borea")
        yield rollover_mesh
        for node in rollover_mesh.nodes.values():
            node.broker.ledger.close()


@pytest.mark.long
def test_standby_fetches_next_key_from_primary_and_database_never_stores_it(
    mesh: RolloverMesh, cluster: PostgresCluster
) -> None:
    stolen = unlock_with_credential(mesh["borea"])
    _, new = start_rollover(mesh)
    assert read_inactive_ca_fingerprints(mesh["borea"]) == (new[:16],)
    lengths = "SELECT octet_length(nonce) + octet_length(ciphertext) FROM certmesh.rollovers"
    assert cluster.run_sql(lengths, "mesh").split() == ["0"]
    assert find_decryptable_journal_secrets(stolen.wrapping_key, mesh["atlas"]) == []
    mesh.finish()
    wait_until_old_ca_is_retired(mesh)
    mesh["atlas"].down = True
    expire_leader_lease(cluster)
    mesh.run(20_000, until=lambda: mesh.is_active_primary(mesh["borea"]))
    assert (
        read_active_ca_fingerprint(mesh["borea"])
        == get_issuing_root_fingerprint(mesh["borea"])
        == new
    )


@pytest.mark.long
def test_theft_of_a_former_standby_asks_for_a_new_database_password(mesh: RolloverMesh) -> None:
    atlas = mesh["atlas"]
    atlas.ask(Service.CONSOLE, RemoveStandby("borea", "ann"), Ack)
    for replaced in (False, True):
        request = RevokeMember("borea", operator="ann", stolen=replaced, replaced=replaced)
        atlas.ask(Service.CONSOLE, request, RevocationAnswer)
    problems = atlas.ask(Service.CONSOLE, GetStatus(), StatusView).problems
    (remedy,) = (problem.remedy for problem in problems if problem.code == "ca.key_exposed")
    assert "PostgreSQL password" in remedy

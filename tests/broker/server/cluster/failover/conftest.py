"""Fixtures for the tests of restores beside the old machine."""

import pytest

from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.mesh.rebuilt_mesh import RebuiltMesh


@pytest.fixture
def open_mesh(home):
    """Return a function that opens a mesh in which atlas can be restored beside its old disk."""
    meshes = []

    def open_(*hosts, standby="", **sections):
        mesh = RebuiltMesh.open(home, clock, *hosts, **sections)
        meshes.append(mesh)
        mesh.run(1_000)
        if standby:
            mesh.nominate_standby(standby)
        mesh.run(6_000)
        return mesh

    with install_fake_clock() as clock:
        yield open_
    for node in (node for mesh in meshes for node in mesh.nodes.values()):
        node.broker.ledger.close()

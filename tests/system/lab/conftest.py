"""Lab fixtures: one virtual LAN per module, and one shared mesh that is reset after each test."""

import shutil
from collections.abc import Iterator

import pytest

from tests.support.lab import mesh as meshes
from tests.support.lab.hosts import Lab, lab_skip_reason
from tests.support.lab.mesh import LabMesh, create_lab_mesh
from tests.system.lab.network_layouts import ApplyLayout, apply_network_layout


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[Lab]:
    """Three hosts on a virtual LAN. Skips if this machine does not support it."""
    if reason := lab_skip_reason():
        pytest.skip(reason)
    with Lab.open() as found:
        yield found


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """The shared LAN, with all links restored and all hosts powered on after the test."""
    yield shared_lab
    shared_lab.restore_all_links()
    for host in shared_lab.hosts:
        if not host.is_powered_on:
            host.power_on()


@pytest.fixture
def network(lab: Lab) -> Iterator[ApplyLayout]:
    """A function that moves the hosts to a named network layout.

    Their homes are deleted afterward.
    """
    yield lambda name: apply_network_layout(lab, name)
    for host in lab.hosts:
        if host.is_powered_on:
            host.power_off()
        shutil.rmtree(host.home, ignore_errors=True)


@pytest.fixture(scope="session")
def shared_mesh() -> Iterator[LabMesh]:
    """A running mesh on its own LAN, plus the non-member elm. Shared because setup is slow."""
    if reason := lab_skip_reason():
        pytest.skip(reason)
    with Lab.open((*meshes.HOSTS, meshes.OUTSIDER)) as found:
        yield create_lab_mesh(found)


@pytest.fixture
def mesh(shared_mesh: LabMesh) -> Iterator[LabMesh]:
    """The shared mesh, restored to its initial state after the test."""
    yield shared_mesh
    shared_mesh.restore()

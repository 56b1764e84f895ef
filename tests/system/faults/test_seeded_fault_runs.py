"""Run a small, fixed set of fault seeds. Use `python -m tests.system.faults` to run more."""

from collections.abc import Iterator

import pytest

from tests.support.faults.shim.preload_libraries import needs_compiler
from tests.support.polling import eventually
from tests.support.ports import reserve_ports
from tests.system.faults.harness.mesh import START_S, SupervisedMesh
from tests.system.faults.harness.run import take_node_ledger_snapshot
from tests.system.faults.harness.schedule import InjectorWeight, generate_fault_plan
from tests.system.faults.harness.seed_runner import MeshProvider, SeedRunner
from tests.system.faults.injectors.registry import get_all_injectors

PORT = reserve_ports(30)
TIMEOUT_FACTOR = 4.0
"""Timeouts are scaled because tests share the machine. Measure with `make faults` when idle."""
SINGLE_NODE_SEEDS = (
    ("kill-broker", 101),
    ("kill-workers", 102),
    ("power-cut", 103),
    ("kill-supervisord", 104),
    ("garbage", 105),
)
THREE_NODE_SEEDS = (("kill-broker", 201), ("partition", 202), ("kill", 203))
pytestmark = [
    pytest.mark.long,
    pytest.mark.faults,
    pytest.mark.mesh,
    pytest.mark.timeout(400),
    needs_compiler,
]


def yield_mesh_provider(port: int) -> Iterator[MeshProvider]:
    """Yield a mesh provider on `port`, and remove its mesh afterward."""
    stage = MeshProvider(port)
    yield stage
    stage.clear()


@pytest.fixture(scope="module")
def single_node_mesh() -> Iterator[MeshProvider]:
    """The mesh shared by all single-node seeds."""
    yield from yield_mesh_provider(PORT)


@pytest.fixture(scope="module")
def three_node_mesh() -> Iterator[MeshProvider]:
    """The mesh shared by all three-node seeds."""
    yield from yield_mesh_provider(PORT + 10)


def run_single_fault_seed(stage: MeshProvider, name: str, seed: int, nodes: int) -> None:
    """Run one seed with one fault type. On failure, show the full harness output."""
    output: list[str] = []
    (injector,) = (found for found in get_all_injectors() if found.name == name)
    lane = SeedRunner(PORT, patience=TIMEOUT_FACTOR)
    plan = generate_fault_plan(seed, [InjectorWeight(name, 1)], nodes)
    verdict = lane.run_fault_plan(plan, stage, {name: injector}, output.append)
    assert not verdict.violations, "\n".join(output)
    assert verdict.answers > 0, "the seed completed no requests, so it tested nothing"


@pytest.mark.parametrize(("name", "seed"), SINGLE_NODE_SEEDS)
def test_single_node_keeps_invariants_under_fault(
    single_node_mesh: MeshProvider, name: str, seed: int
) -> None:
    """No acknowledged write is lost or duplicated, and every error has a code."""
    run_single_fault_seed(single_node_mesh, name, seed, 1)


@pytest.mark.parametrize(("name", "seed"), THREE_NODE_SEEDS)
def test_three_nodes_keep_invariants_under_fault(
    three_node_mesh: MeshProvider, name: str, seed: int
) -> None:
    """Once they reconnect, the primary and standby both have every acknowledged write."""
    run_single_fault_seed(three_node_mesh, name, seed, 3)


def test_mesh_is_healthy_only_when_the_former_primary_has_its_own_writes_again(request):
    mesh = SupervisedMesh.create(2, PORT + 20)
    request.addfinalizer(mesh.stop_and_delete_nodes)
    atlas, birch = mesh.nodes
    for proxy in atlas.proxies + birch.proxies:
        proxy.cut()
    atlas.certmesh("invite", "create", "nas")
    birch.certmesh("standby", "promote", "--force", "--yes")
    for proxy in atlas.proxies + birch.proxies:
        proxy.restore_normal_forwarding()
    eventually(lambda: not mesh.find_unhealthy_reason(), within_s=START_S)
    for node in mesh.nodes:
        invites = take_node_ledger_snapshot(node, mesh).invites.values()
        assert "nas" in {host for host, _, _ in invites}, node.name

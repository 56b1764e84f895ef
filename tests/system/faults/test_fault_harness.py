"""Tests of the fault harness: seeded plans, the convergence check and the report."""

import gc
import socket
import subprocess
import sys
from unittest.mock import patch

import pytest

from broker.wire.node import MeshView, NodeEndpoint, NodeView
from tests.support.workers.fake_members import ADDRESS, FakeMembers
from tests.support.workers.small_ca import SmallCA
from tests.system.faults.harness.mesh import NAMES, describe_node_disagreement
from tests.system.faults.harness.report import format_injector_statistics, format_seed_summary
from tests.system.faults.harness.run import RecoveryTimes, SeedResult
from tests.system.faults.harness.schedule import (
    FAULTS_MAX,
    SEEDS_PER_MESH,
    SIZES,
    InjectorWeight,
    generate_fault_plan,
    mesh_size_for_seed,
)
from tests.system.faults.injectors.registry import get_all_injectors

CHOICES = [InjectorWeight("heavy", 9), InjectorWeight("light", 1), InjectorWeight("never", 0)][:2]


def test_same_seed_generates_same_plan() -> None:
    assert generate_fault_plan(7, CHOICES) == generate_fault_plan(7, CHOICES)
    assert generate_fault_plan(7, CHOICES) != generate_fault_plan(8, CHOICES)


def test_plan_has_bounded_fault_count_and_expected_mesh_size() -> None:
    for seed in range(200):
        plan = generate_fault_plan(seed, CHOICES)
        assert 1 <= len(plan.faults) <= FAULTS_MAX
        assert plan.size == SIZES[seed // SEEDS_PER_MESH % len(SIZES)] == mesh_size_for_seed(seed)
        assert all(sorted(fault.candidates) == ["heavy", "light"] for fault in plan.faults)
        assert not plan.faults[0].overlaps


def test_injectors_with_higher_weight_are_chosen_more_often() -> None:
    firsts = [
        fault.candidates[0]
        for seed in range(300)
        for fault in generate_fault_plan(seed, CHOICES).faults
    ]
    assert 0.8 < firsts.count("heavy") / len(firsts) < 0.97


def test_some_planned_faults_overlap() -> None:
    later = [
        fault.overlaps
        for seed in range(300)
        for fault in generate_fault_plan(seed, CHOICES).faults[1:]
    ]
    assert 0.15 < sum(later) / len(later) < 0.45


def test_injectors_have_unique_names_and_positive_weights_and_timeouts() -> None:
    found = get_all_injectors()
    assert len({injector.name for injector in found}) == len(found) > 10
    assert all(injector.weight > 0 and injector.settles_s > 0 for injector in found)


@pytest.mark.long
def test_list_option_prints_same_plans_in_every_process() -> None:
    command = [
        sys.executable,
        "-m",
        "tests.system.faults",
        "--list",
        "--seeds",
        "3",
        "--first",
        "40",
    ]
    first, second = (
        subprocess.run(command, capture_output=True, text=True, check=True).stdout for _ in range(2)
    )
    assert first == second
    assert first.count("seed 4") == 3


def make_node_view(
    host: str, role: str, primary: str = "atlas", row: int = 9, bundle: int = 8
) -> NodeView:
    """Build the `NodeView` that a node with this role would report."""
    endpoint = NodeEndpoint(primary, ("127.0.0.1",), 1, 2, f"{primary}.x")
    mesh = MeshView("aa", "x", "x", "bb", 1, endpoint)
    phase = "serving" if role == "primary" else "following"
    return NodeView(host, role, "unlocked", 1, row, bundle, mesh, phase=phase, bundle_term=1)  # type: ignore[arg-type]


CONVERGED = {
    "atlas": make_node_view("atlas", "primary"),
    "birch": make_node_view("birch", "standby"),
    "cedar": make_node_view("cedar", "member", row=0),
}


def test_converged_nodes_have_no_disagreement() -> None:
    assert describe_node_disagreement(CONVERGED) == ""


@pytest.mark.parametrize(
    ("name", "odd", "why"),
    [
        ("birch", make_node_view("birch", "primary", "birch"), "primaries"),
        ("atlas", make_node_view("atlas", "standby"), "primaries: []"),
        ("cedar", make_node_view("cedar", "member", "birch"), "cedar follows birch"),
        ("birch", make_node_view("birch", "standby", row=8), "birch has row 8"),
        ("cedar", make_node_view("cedar", "member", bundle=7), "cedar has bundle 7"),
    ],
)
def test_convergence_check_names_the_diverging_node(name: str, odd: NodeView, why: str) -> None:
    assert why in describe_node_disagreement({**CONVERGED, name: odd})
    assert set(CONVERGED) == set(NAMES)


def test_report_lists_failures_and_recovery_times_of_runs_with_one_fault() -> None:
    good = SeedResult(
        generate_fault_plan(1, CHOICES),
        ["kill: x"],
        [],
        RecoveryTimes(("kill",), 1500, 700),
        40,
        3000,
    )
    both = SeedResult(
        generate_fault_plan(2, CHOICES), [], [], RecoveryTimes(("kill", "cut"), 9000, 900), 40, 9000
    )
    bad = SeedResult(generate_fault_plan(3, CHOICES), ["kill: x"], ["lost"])
    assert format_seed_summary(good).startswith("ok ")
    assert format_seed_summary(bad).startswith("FAIL")
    lines = list(format_injector_statistics([good, both, bad]))
    assert any(line.startswith("kill ") and " 1.50 s" in line for line in lines)
    assert any(line.startswith("cut ") for line in lines)


def test_fake_members_close_a_connection_that_arrives_while_they_stop(recwarn):
    with socket.socket() as client, FakeMembers(SmallCA().root) as members:
        loop = members._loop

        def connect_and_stop():
            client.connect((ADDRESS, members.port))
            loop.call_soon(loop.stop)  # in the iteration that accepts the connection

        with patch.object(loop, "close"):
            loop.call_soon_threadsafe(connect_and_stop)
            members._thread.join()
    loop.close()
    gc.collect()
    assert [str(one.message) for one in recwarn] == []

"""Run the simulation for 500 random seeds, split into blocks that can run in parallel."""

import pytest

from tests.models.sim.parallel_seed_runner import BASELINE_SUFFIX, BLOCK, run_seed_block

SEEDS, ALWAYS = 500, 150
FLAKY_LINK_SEEDS = 100
BLOCKS = [
    pytest.param(first, marks=[pytest.mark.soak] if first >= ALWAYS else [])
    for first in range(0, SEEDS, BLOCK)
]


@pytest.mark.long
@pytest.mark.parametrize("first", BLOCKS)
def test_random_fault_schedules_violate_no_invariant(first: int) -> None:
    """The faults include crashes, pauses, partitions, message loss, locked CA keys and restores."""
    results = run_seed_block("", range(first, first + BLOCK))
    assert results.violations == [], results.violations[0][1]
    assert results.virtual_ms > BLOCK * 200_000


@pytest.mark.long
def test_standby_with_flaky_link_never_takes_over() -> None:
    """The primary stays healthy and reachable by all other nodes."""
    results = run_seed_block("cable-counts" + BASELINE_SUFFIX, range(FLAKY_LINK_SEEDS))
    assert results.violations == [], results.violations[0][1]
    assert results.needless_failovers == 0
    assert results.standby_disconnections > 2 * FLAKY_LINK_SEEDS


def test_primary_that_resumes_writing_has_time_to_reach_its_rival_through_a_member() -> None:
    assert run_seed_block("", range(3492, 3493)).violations == []


@pytest.mark.long
def test_same_seed_gives_same_result() -> None:
    first_run, second_run = run_seed_block("", range(7, 12)), run_seed_block("", range(7, 12))
    assert (first_run.double_ms, first_run.virtual_ms) == (
        second_run.double_ms,
        second_run.virtual_ms,
    )

"""Mutation tests: the simulation must notice when any one rule is disabled."""

import pytest

from tests.models.sim.mutants import MEASURED, MUTANTS, SAFETY
from tests.models.sim.parallel_seed_runner import BASELINE_SUFFIX, run_seed_block

SEEDS_MAX = 400
MEASURED_SEEDS = 80


@pytest.mark.long
@pytest.mark.parametrize("name", [mutant.name for mutant in SAFETY])
def test_disabling_safety_rule_violates_an_invariant(name: str) -> None:
    begin = MUTANTS[name].first
    for seed in range(begin, begin + SEEDS_MAX):
        if run_seed_block(name, range(seed, seed + 1)).violations:
            return
    pytest.fail(f"mutant {name} was not detected in {SEEDS_MAX} seeds")


@pytest.mark.soak
@pytest.mark.parametrize("name", [mutant.name for mutant in MEASURED])
def test_disabling_rule_that_limits_split_brain_increases_time_with_two_primaries(
    name: str,
) -> None:
    seeds = range(MEASURED_SEEDS)
    assert (
        run_seed_block(name, seeds).dual_primary_percent
        > run_seed_block(name + BASELINE_SUFFIX, seeds).dual_primary_percent
    )

"""Check on a few random seeds that no revocation is undone. `make revocation` runs many more."""

from collections.abc import Callable, Iterator

import pytest

from tests.models.revocation.seeds import open_seed_runner

FAST_SEEDS, SLOW_SEEDS = range(6), range(6, 80)
MESH_CHANGE_SEEDS = (*range(7, 15), *range(22, 30))


@pytest.fixture(scope="module")
def run_seed() -> Iterator[Callable[[int], None]]:
    with open_seed_runner() as run:
        yield run


def test_revocations_are_never_undone_in_short_randomized_run(
    run_seed: Callable[[int], None],
) -> None:
    """No snapshot rollback, restore, merge, CA rollover or archiving may undo a revocation."""
    for seed in FAST_SEEDS:
        run_seed(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", MESH_CHANGE_SEEDS)
def test_revocations_survive_changes_of_the_mesh(
    run_seed: Callable[[int], None], seed: int
) -> None:
    run_seed(seed)


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_revocations_are_never_undone_in_long_randomized_run(
    run_seed: Callable[[int], None],
) -> None:
    for seed in SLOW_SEEDS:
        run_seed(seed)

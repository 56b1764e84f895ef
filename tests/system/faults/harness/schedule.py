"""Derives a fault plan from a seed: mesh size, workload seeds, and the faults with their timing.

The plan depends only on the seed, but its execution does not (a SIGKILL can hit any line of the
broker). A failed seed may pass on a rerun, so failure reports include all available details.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import override

SEEDS_PER_MESH = 20
"""Number of consecutive seeds that share a mesh."""
SIZES = (1, 3, 1, 2)
"""Mesh size for each block of seeds, repeating."""
ACTORS = 3
FAULTS_MAX = 3
CANDIDATES_MAX = 8
DELAY_S = (0.1, 0.6)
LASTS_S = (0.2, 1.5)
OVERLAP = 0.3
"""Probability that a fault starts before the previous one is healed.

Only safety is guaranteed while faults overlap.
"""


@dataclass(frozen=True, slots=True)
class InjectorWeight:
    """An injector name and its relative probability."""

    name: str
    weight: int


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One planned fault.

    Attributes:
        after_s: Delay before the injection.
        lasts_s: Duration, unless the injector sets its own.
        candidates: Injector names in order of preference; the first applicable one is used.
        chance: Seed for the injector's own random choices.
        overlaps: Whether it starts before the previous fault is healed.
    """

    after_s: float
    lasts_s: float
    candidates: tuple[str, ...]
    chance: int
    overlaps: bool

    @override
    def __str__(self) -> str:
        """Return one line of the schedule."""
        how = " overlapping the previous fault" if self.overlaps else ""
        first, *others = self.candidates
        instead = f" (or {', '.join(others[:2])})" if others else ""
        return f"after {self.after_s:.2f} s for {self.lasts_s:.2f} s: {first}{instead}{how}"


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """The mesh size, workload seeds and faults derived from one seed."""

    seed: int
    size: int
    actors: tuple[int, ...]
    faults: tuple[PlannedFault, ...]

    def format_lines(self) -> tuple[str, ...]:
        """Format the plan as printable lines."""
        head = f"seed {self.seed}: {self.size} nodes, {len(self.actors)} clients"
        return (head, *(f"  {fault}" for fault in self.faults))


def mesh_size_for_seed(seed: int) -> int:
    """Return how many nodes the mesh of this seed has."""
    return SIZES[seed // SEEDS_PER_MESH % len(SIZES)]


def generate_fault_plan(seed: int, choices: Sequence[InjectorWeight], size: int = 0) -> FaultPlan:
    """Generate the plan for a seed.

    Args:
        seed: Determines the whole plan.
        choices: The available injectors and their weights.
        size: Number of nodes; 0 lets the seed choose.
    """
    rng = Random(f"certmesh faults {seed}")
    actors = tuple(rng.randrange(2**32) for _ in range(ACTORS))
    count = rng.choices(range(1, FAULTS_MAX + 1), (5, 3, 2))[0]
    faults = tuple(
        _generate_random_planned_fault(rng, choices, is_first=number == 0)
        for number in range(count)
    )
    return FaultPlan(seed, size or mesh_size_for_seed(seed), actors, faults)


def _generate_random_planned_fault(
    rng: Random, choices: Sequence[InjectorWeight], *, is_first: bool
) -> PlannedFault:
    return PlannedFault(
        after_s=round(rng.uniform(*DELAY_S), 3),
        lasts_s=round(rng.uniform(*LASTS_S), 3),
        candidates=_shuffle_injectors_by_weight(rng, list(choices)),
        chance=rng.randrange(2**32),
        overlaps=not is_first and rng.random() < OVERLAP,
    )


def _shuffle_injectors_by_weight(rng: Random, left: list[InjectorWeight]) -> tuple[str, ...]:
    """Return injector names in a weighted random order."""
    names: list[str] = []
    while left and len(names) < CANDIDATES_MAX:
        found = rng.choices(left, [choice.weight for choice in left])[0]
        left.remove(found)
        names.append(found.name)
    return tuple(names)

"""The interface between the fault schedule and the fault injectors.

An injector takes all its randomness from the seed, so the same seed injects the same fault. Healing
(undoing a fault) must always work, even if the injection was only partial, and must leave nothing
behind.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from tests.support.faults.real_node import RealNode


@dataclass(frozen=True)
class ActiveFault:
    """A fault that is currently active.

    Attributes:
        what: One line for the report: the fault, the node and the duration.
        heal: Removes the fault. Called once; may block for the fault's intended duration.
    """

    what: str
    heal: Callable[[], None]


class FaultInjector(Protocol):
    """An injector of one kind of fault.

    Attributes:
        name: Its name in the schedule, such as `kill` or `disk-full`.
        weight: Relative probability of being chosen.
        settles_s: The mesh must be healthy again within this time after healing.
    """

    name: str
    weight: int
    settles_s: float

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether this fault can be injected into these nodes on this machine."""
        ...

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Inject the fault and return a handle that heals it."""
        ...

"""Injects wall clock jumps into one node; monotonic clocks are unaffected.

Each node must have been created with `environment(directory)`, using its own directory.
"""

import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random

from tests.support.faults.real_node import RealNode
from tests.support.faults.shim.preload_libraries import ClockShim
from tests.system.faults.harness.injector import ActiveFault

VARIABLE = "CERTMESH_SHIM_CLOCK"
HOUR_S = 3_600
DAY_S = 86_400
JUMPS_S = (HOUR_S, -2 * HOUR_S, 400 * DAY_S, -365 * DAY_S, 10, -10)
"""Forward and backward offsets, from small skews to ones that block signing."""


def environment(directory: Path) -> Mapping[str, str]:
    """Return the environment variables that load the clock shim; `directory` must outlive it.

    Raises:
        NoCompilerError: No `cc` is available to build the shim.
    """
    return ClockShim(directory).get_preload_environment()


class ClockJumpInjector:
    """Offset one node's wall clock, with up to three jumps, until healed."""

    name = "clock"
    weight = 2
    settles_s = 60.0

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether any node runs with the clock shim."""
        return any(VARIABLE in node.environment for node in nodes)

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Offset the clock of a random node."""
        node = rng.choice([node for node in nodes if VARIABLE in node.environment])
        offset = Path(node.environment[VARIABLE])
        jumps = [rng.choice(JUMPS_S) for _ in range(rng.randint(1, 3))]
        for jump_s in jumps:
            _set_clock_offset(offset, jump_s)

        def heal() -> None:
            _set_clock_offset(offset, 0)

        description = ", ".join(f"{jump_s:+d} s" for jump_s in jumps)
        return ActiveFault(f"clock of {node.name}: {description}", heal)


def _set_clock_offset(offset: Path, seconds: int) -> None:
    with offset.open("r+b") as file:
        file.write(struct.pack("=q", seconds * 1000))


INJECTORS = (ClockJumpInjector(),)

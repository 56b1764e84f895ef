"""Kills a broker at a named failpoint in its loop, its commit or its file writes.

Each node must have been created with `environment(directory)`, using its own directory.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from random import Random

from tests.support.faults.real_node import RealNode
from tests.system.faults.harness.injector import ActiveFault, FaultInjector
from tests.system.faults.inside.failpoints import BROKER, VARIABLE

ROOT = Path(__file__).parents[4]
INSIDE = ROOT / "tests/system/faults/inside"
NTH_MAX = 15
POINTS = tuple(
    f"{name}.{moment}" for name, _module, _path in BROKER for moment in ("before", "after")
)
"""The names of all broker failpoints."""


def build_failpoint_environment(control: Path) -> dict[str, str]:
    """Return the environment variables that enable failpoints with this control file."""
    return {"PYTHONPATH": f"{INSIDE}{os.pathsep}{ROOT}", VARIABLE: str(control)}


def environment(directory: Path) -> dict[str, str]:
    """Return the environment variables that enable failpoints; `directory` must outlive them."""
    return build_failpoint_environment(directory / "failpoint")


def arm_failpoint(control: Path, point: str, nth: int = 1) -> None:
    """Make the process kill itself the `nth` time from now that it reaches `point`."""
    staged = control.with_suffix(".new")
    staged.write_text(f"{point} {nth}")
    staged.replace(control)


class FailpointInjector:
    """Arm a random failpoint in one broker; each restarted broker dies there until healed."""

    name = "failpoint"
    weight = 3
    settles_s = 30.0

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether any node runs with failpoints enabled."""
        return any(VARIABLE in node.environment for node in nodes)

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Arm a failpoint on a random node; the broker may not reach it before healing."""
        node = rng.choice([node for node in nodes if VARIABLE in node.environment])
        control = Path(node.environment[VARIABLE])
        point, nth = rng.choice(POINTS), rng.randint(1, NTH_MAX)
        arm_failpoint(control, point, nth)

        def heal() -> None:
            control.unlink(missing_ok=True)

        return ActiveFault(f"broker of {node.name} is killed at hit {nth} of {point}", heal)


INJECTORS: tuple[FaultInjector, ...] = (FailpointInjector(),)

"""Injects disk faults into one node: full, read-only, failing fsync, or a torn write.

Each node must have been created with `environment(directory)`, using its own directory that
outlives its processes.
"""

import errno
from collections.abc import Sequence
from pathlib import Path
from random import Random

from tests.support.faults.real_node import RealNode
from tests.support.faults.shim.disk import (
    ALLOCATING_CALLS,
    MODIFYING_CALLS,
    RULES_FILE,
    DiskFaultRule,
    DiskShim,
    FaultAction,
    LibcCalls,
)
from tests.support.faults.shim.preload_libraries import COMPILER
from tests.system.faults.harness.injector import ActiveFault, FaultInjector

SKIP_MAX = 20


def environment(directory: Path) -> dict[str, str]:
    """Return the environment variables that load the disk shim; empty without a C compiler."""
    return (
        {} if COMPILER is None else DiskShim(directory).get_preload_environment(only="-m broker ")
    )


class DiskFaultInjector:
    """Make the disk operations of one node's broker fail until healed.

    Attributes:
        name: Its name in the schedule.
        weight: Relative probability of being chosen.
        settles_s: The node must be healthy again within this time after healing.
    """

    settles_s = 30.0

    def __init__(
        self, name: str, weight: int, calls: LibcCalls, action: FaultAction, error: int
    ) -> None:
        self.name = name
        self.weight = weight
        self._what = (calls, action, error)

    def is_applicable(self, nodes: Sequence[RealNode]) -> bool:
        """Return whether any node runs with the disk shim."""
        return any(RULES_FILE in node.environment for node in nodes)

    def inject(self, nodes: Sequence[RealNode], rng: Random) -> ActiveFault:
        """Activate the disk fault on a random node."""
        node = rng.choice([node for node in nodes if RULES_FILE in node.environment])
        disk = DiskShim.attach_to_rules_file(Path(node.environment[RULES_FILE]))
        calls, action, error = self._what
        prefix, once = f"{node.home}/", action is FaultAction.TEAR
        skip = rng.randint(0, SKIP_MAX) if once else 0
        disk.set(0, DiskFaultRule(calls, action, error, prefix, "", skip, 1 if once else -1))

        def heal() -> None:
            disk.clear()
            disk.close()

        return ActiveFault(
            f"{self.name} at {node.name}" + (f", write {skip}" if once else ""), heal
        )


INJECTORS: tuple[FaultInjector, ...] = (
    DiskFaultInjector("disk-full", 2, ALLOCATING_CALLS, FaultAction.FAIL, errno.ENOSPC),
    DiskFaultInjector("disk-read-only", 1, MODIFYING_CALLS, FaultAction.FAIL, errno.EROFS),
    DiskFaultInjector("fsync-fails", 1, LibcCalls.SYNC, FaultAction.FAIL, errno.EIO),
    DiskFaultInjector("torn-write", 2, LibcCalls.WRITE, FaultAction.TEAR, 0),
)

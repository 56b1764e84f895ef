"""Control `disk.c`, the LD_PRELOAD library that injects file system faults.

For example:

    disk = DiskShim(directory)                        # must outlive the processes
    node = RealNode.create(port, environment=disk.environment(only="-m broker "))
    disk.set(0, DiskRule(Calls.WRITE, Action.FAIL, ENOSPC, prefix=str(node.home)))
    disk.clear()

If `below` is set, every change under that directory is logged so that `power.simulate_power_cut`
can undo it.
"""

import enum
import mmap
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.support.faults.shim.preload_libraries import compile_preload_library

RULES_FILE = "CERTMESH_SHIM_DISK"
"""The environment variable that holds the path of the rules file."""
RULES_MAX = 8
_RULE = struct.Struct("=iiiiqqq192s40s")
_HITS_AT = 32


class LibcCalls(enum.IntFlag):
    """The libc calls that a rule can match.

    OPEN matches only calls that create, truncate or open for writing. READ matches `pread`.
    """

    OPEN = 1
    WRITE = 2
    SYNC = 4
    RENAME = 8
    TRUNCATE = 16
    UNLINK = 32
    MKDIR = 64
    READ = 128


class FaultAction(enum.IntEnum):
    """The fault to inject into a matching call.

    SHORT writes half of the data and returns that count. TEAR writes half and kills the process.
    LIE reports a successful sync without syncing.
    """

    PASS = 0
    FAIL = 1
    SHORT = 2
    TEAR = 3
    KILL_BEFORE = 4
    KILL_AFTER = 5
    LIE = 6


MODIFYING_CALLS = LibcCalls(127) & ~LibcCalls.SYNC
"""The calls that fail on a read-only file system."""
ALLOCATING_CALLS = LibcCalls.OPEN | LibcCalls.WRITE | LibcCalls.MKDIR
"""The calls that fail on a full disk."""
UNLIMITED = -1


@dataclass(frozen=True)
class DiskFaultRule:
    """A disk fault and the calls that it applies to.

    Attributes:
        calls: The calls to match.
        action: The fault to inject.
        error: The errno for FAIL.
        prefix: Match only paths with this prefix.
        part: Match only paths that contain this substring.
        skip: The number of matching calls to let through first.
        times: The number of calls to affect after that, or UNLIMITED.
    """

    calls: LibcCalls
    action: FaultAction
    error: int = 0
    prefix: str = "/"
    part: str = ""
    skip: int = 0
    times: int = UNLIMITED


class DiskShim:
    """The table of disk fault rules, shared with the processes of one node through mmap."""

    def __init__(self, directory: Path) -> None:
        self._library = compile_preload_library("disk", directory)
        self._directory = directory
        rules = directory / "disk.rules"
        rules.write_bytes(bytes(_RULE.size * RULES_MAX))
        self._table = _mmap_rules_file(rules)

    @classmethod
    def attach_to_rules_file(cls, rules: Path) -> Self:
        """Attach to an existing rules file that running processes already use."""
        disk = cls.__new__(cls)
        disk._directory, disk._library = rules.parent, rules.parent / "disk.so"
        disk._table = _mmap_rules_file(rules)
        return disk

    def get_preload_environment(
        self, *, only: str = "", below: Path | None = None
    ) -> dict[str, str]:
        """Return the environment variables that load the shim.

        Args:
            only: Affect only processes whose command line contains this text. Empty means all.
            below: Log changes under this directory, for `power.simulate_power_cut`.
        """
        variables = {
            "LD_PRELOAD": str(self._library),
            RULES_FILE: str(self._directory / "disk.rules"),
        }
        if only:
            variables["CERTMESH_SHIM_ONLY"] = only
        if below is not None:
            variables["CERTMESH_SHIM_JOURNAL"] = str(self._directory)
            variables["CERTMESH_SHIM_BELOW"] = str(below)
        return variables

    def set(self, number: int, rule: DiskFaultRule) -> None:
        """Activate a rule immediately and reset its hit count."""
        values = (rule.calls, FaultAction.PASS, rule.error, 0, rule.skip, rule.times, 0)
        at = number * _RULE.size
        packed = _RULE.pack(*values, rule.prefix.encode(), rule.part.encode())
        self._table[at : at + _RULE.size] = packed
        # Write the action last, so that no process sees a partially written rule.
        self._table[at + 4 : at + 8] = struct.pack("=i", rule.action)

    def hits(self, number: int) -> int:
        """Return the number of calls that matched a rule, including skipped ones."""
        at = number * _RULE.size + _HITS_AT
        (hits,) = struct.unpack("=q", self._table[at : at + 8])
        return int(hits)

    def clear(self) -> None:
        """Deactivate all rules."""
        for number in range(RULES_MAX):
            at = number * _RULE.size + 4
            self._table[at : at + 4] = struct.pack("=i", FaultAction.PASS)

    def close(self) -> None:
        """Unmap the rules table."""
        self._table.close()


def _mmap_rules_file(rules: Path) -> mmap.mmap:
    with rules.open("r+b") as file:
        return mmap.mmap(file.fileno(), 0)

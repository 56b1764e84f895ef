"""Measure what a process holds: containers, caches, database rows, descriptors and files.

Containers are found by following every attribute of certmesh objects and every module global, so
new ones are counted automatically.
"""

import ctypes
import functools
import gc
import os
import sqlite3
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

PROJECT_PACKAGES = ("broker", "workers")
_SIZED = (dict, list, set, frozenset, tuple, deque)
_DEPTH_MAX = 14
_CACHE = type(functools.lru_cache(lambda: None))


@dataclass
class Census:
    """Measures container sizes to find leaks, keyed by attribute path.

    In a path, `[]` stands for a container's elements.
    """

    sizes: dict[str, int] = field(default_factory=dict)
    _seen: set[int] = field(default_factory=set)
    _kept: list[object] = field(default_factory=list)

    def of(self, thing: object, path: str, depth: int = 0) -> Census:
        """Count all containers reachable from a certmesh object."""
        if depth > _DEPTH_MAX or id(thing) in self._seen:
            return self
        if not isinstance(thing, _SIZED) and not _is_project_object(thing):
            return self
        self._seen.add(id(thing))
        self._kept.append(thing)  # keep the object alive so that its id is not reused
        if isinstance(thing, _SIZED):
            self.sizes[path] = self.sizes.get(path, 0) + len(thing)
            for element in _list_container_elements(thing):
                self.of(element, f"{path}[]", depth + 1)
            return self
        for name, value in _iter_instance_attributes(thing):
            self.of(value, f"{path}.{name}", depth + 1)
        return self

    def count_module_globals(self) -> Census:
        """Count the global containers and unbounded caches of certmesh modules."""
        for name, module in sorted(sys.modules.items()):
            if name.partition(".")[0] in PROJECT_PACKAGES:
                for key, value in list(vars(module).items()):
                    self._record_size_of_module_global(f"{name}:{key}", value)
        return self

    def _record_size_of_module_global(self, path: str, value: object) -> None:
        if isinstance(value, _CACHE):
            if value.cache_info().maxsize is None:  # other caches are bounded
                self.sizes[path] = value.cache_info().currsize
        elif isinstance(value, (dict, list, set, deque)):
            self.sizes[path] = len(value)
        elif _is_project_object(value) and not isinstance(value, type):
            self.of(value, path)


def count_ledger_table_rows(file: Path) -> dict[str, int]:
    """Return the row count of every table in a ledger, using a read-only connection."""
    with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as connection, connection:
        names = connection.execute(
            "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'"
        ).fetchall()
        counted = {
            name: int(connection.execute(f"SELECT count(*) FROM {name}").fetchone()[0])  # noqa: S608 (table names from our own schema)
            for (name,) in names
        }
    connection.close()
    return counted


def descriptors() -> int:
    """Return the number of open file descriptors in this process."""
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


def threads() -> int:
    """Return the number of running threads."""
    return threading.active_count()


def count_files_per_directory(home: Path) -> dict[str, int]:
    """Return the number of files in each directory under `home`."""
    return {
        str(Path(where).relative_to(home)): len(names) for where, _, names in os.walk(home) if names
    }


def count_allocated_blocks() -> int:
    """Return the number of allocated memory blocks, without garbage and the type cache.

    That cache keeps up to 4,096 attribute names alive, and fills slowly enough to look like a leak.
    """
    gc.collect()
    sys._clear_internal_caches()
    return sys.getallocatedblocks()


def read_resident_memory_kb() -> int:
    """Return this process's resident memory, after releasing free memory to the system."""
    ctypes.CDLL(None).malloc_trim(0)
    for line in Path("/proc/self/status").read_text(encoding="utf-8").splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1])
    raise OSError("no VmRSS in /proc/self/status")


def find_entries_that_grew(
    first: dict[str, int], last: dict[str, int], *, share: float, slack: int
) -> dict[str, tuple[int, int]]:
    """Return the entries that grew by more than the fraction `share` plus `slack`."""
    return {
        path: (first.get(path, 0), size)
        for path, size in last.items()
        if size > first.get(path, 0) * (1 + share) + slack
    }


def _is_project_object(thing: object) -> bool:
    return type(thing).__module__.partition(".")[0] in PROJECT_PACKAGES


def _list_container_elements(thing: Any) -> Iterable[object]:
    return [*thing.keys(), *thing.values()] if isinstance(thing, dict) else list(thing)


def _iter_instance_attributes(thing: object) -> Iterator[tuple[str, object]]:
    names: list[str] = list(getattr(thing, "__dict__", {}))
    if isinstance(thing, msgspec.Struct):
        names.extend(thing.__struct_fields__)
    for kind in type(thing).__mro__:
        slots = kind.__dict__.get("__slots__", ())
        names.extend((slots,) if isinstance(slots, str) else slots)
    for name in dict.fromkeys(names):
        if not name.startswith("__"):
            yield name, getattr(thing, name, None)

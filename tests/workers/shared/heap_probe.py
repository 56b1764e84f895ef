"""Prepares a heap as supervisord does, forks, and prints what the child observes as JSON.

Usage: `python -m tests.workers.shared.heap_probe share|no-share|untested|broken-setter`.
"""

import gc
import json
import os
import re
import sys
import weakref
from pathlib import Path
from types import FunctionType, ModuleType

from workers.shared.supervisord import heap

OBJECT_COUNT = 100_000
UNUSED_COUNT = 1000


class Item:
    """An object that can be referenced weakly."""


def read_private_kb() -> int:
    rollup = Path("/proc/self/smaps_rollup").read_text()
    return int(re.findall(r"Private_Dirty:\s+(\d+)", rollup)[0])


def observe_in_child(kept: list[bytes], registry: dict[str, object]) -> dict[str, object]:
    start_kb = read_private_kb()
    for _ in kept:
        pass
    after_reading_kb = read_private_kb()
    fresh = [bytes(100) for _ in range(OBJECT_COUNT // 20)]
    after_allocating_kb = read_private_kb()
    plain, cycle = Item(), Item()
    registry.update(plain=plain, cycle=cycle)
    vars(cycle)["itself"] = cycle
    references = [weakref.ref(plain), weakref.ref(cycle)]
    del plain, cycle, fresh
    gc.collect()
    kept_alive = [reference() is not None for reference in references]
    registry.clear()
    gc.collect()
    return {
        "reading_kb": after_reading_kb - start_kb,
        "allocating_kb": after_allocating_kb - after_reading_kb,
        "kept_alive": kept_alive,
        "freed": [reference() is None for reference in references],
    }


def make_unused_classes_and_modules() -> tuple[list[type], list[ModuleType]]:
    """Return classes and modules. Each module's table of globals fills more than a page."""
    modules = [ModuleType(f"unused_{number}") for number in range(UNUSED_COUNT)]
    names = dict.fromkeys(f"name_{number}" for number in range(200))
    for module in modules:
        vars(module).update(names)
        sys.modules[module.__name__] = module
    return [type("Unused", (), {}) for _ in range(UNUSED_COUNT * 4)], modules


def read_global() -> list[str]:
    return [__name__ for _ in range(10)]


def observe_first_use(classes: list[type], modules: list[ModuleType]) -> dict[str, int]:
    start_kb = read_private_kb()
    for kind in classes:
        hasattr(kind, "absent")
    after_classes_kb = read_private_kb()
    for module in modules:
        FunctionType(read_global.__code__.replace(), vars(module))()
    return {
        "classes_kb": after_classes_kb - start_kb,
        "modules_kb": read_private_kb() - after_classes_kb,
    }


def main(mode: str) -> None:
    if mode == "untested":
        heap.TESTED_VERSIONS = frozenset()
        heap._assign_versions = lambda: sys.exit("used the classes of an untested build")
    elif mode == "broken-setter":
        heap._find_immortalizer = lambda: lambda _address: None
    kept = [bytes(100) for _ in range(OBJECT_COUNT)]
    del kept[::20]  # leave a gap on nearly every page
    registry: dict[str, object] = {}
    unused = make_unused_classes_and_modules()
    sharing = heap.freeze_existing_objects(share=mode != "no-share")
    before_kb = read_private_kb()
    heap.fill_gaps(sharing)
    filling_kb = read_private_kb() - before_kb
    if child := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    observed = observe_in_child(kept, registry) | observe_first_use(*unused)
    json.dump({"sharing": sharing, "filling_kb": filling_kb, **observed}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])

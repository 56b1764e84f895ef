"""The registry of all fault injectors, and the environment variables that they need."""

import importlib
import os
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from tests.system.faults.harness.injector import FaultInjector

MODULES = ("signals", "sockets", "network_faults", "clock", "disk", "failpoint")
"""Injector modules, in load order: the clock shim must be preloaded before the disk shim.

Each defines `INJECTORS`, and `environment` if it needs code inside the node's processes.
"""
PATH_LIST_VARIABLES = frozenset({"PYTHONPATH", "LD_PRELOAD"})
"""Path-list variables whose values from several injectors are concatenated."""


def get_all_injectors() -> tuple[FaultInjector, ...]:
    """Return the injectors of all available modules, in a fixed order."""
    found = tuple(_load_injectors())
    names = [injector.name for injector in found]
    assert len(names) == len(set(names)), f"injectors share a name: {sorted(names)}"
    return found


def build_injector_environment(directory: Path) -> dict[str, str]:
    """Return the environment variables that enable every injector in one node's processes.

    Args:
        directory: Holds this node's control files; must outlive its processes.
    """
    merged: dict[str, str] = {}
    for module in _import_injector_modules():
        if not hasattr(module, "environment"):
            continue
        for name, text in module.environment(directory).items():
            before = merged.get(name, "").split(os.pathsep)
            more = [part for part in text.split(os.pathsep) if part not in before]
            kept = [part for part in before if part]
            merged[name] = os.pathsep.join([*kept, *more]) if name in PATH_LIST_VARIABLES else text
    return merged


def _load_injectors() -> Iterator[FaultInjector]:
    for module in _import_injector_modules():
        yield from getattr(module, "INJECTORS", ())


def _import_injector_modules() -> Iterator[ModuleType]:
    for name in MODULES:
        yield importlib.import_module(f"{__package__}.{name}")

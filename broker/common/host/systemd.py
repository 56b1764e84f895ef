"""Whether systemd manages this host."""

import os
from pathlib import Path

ROOT_VARIABLE = "CERTMESH_SERVICE_ROOT"
"""An alternate root directory for all files, also passed to systemctl. For images and tests."""
SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")
"""Exists if the host was booted with systemd (sd_booted(3))."""


def is_systemd_running() -> bool:
    return os.path.isdir(os.environ.get(ROOT_VARIABLE, "") + str(SYSTEMD_RUNTIME_DIR))  # noqa: PTH112 (pathlib raises if access is denied)


def get_unit_stem(home: Path) -> str:
    """Return how the names of a node's units start, so that several nodes can coexist."""
    return home.name if home.name.startswith("certmesh") else f"certmesh-{home.name}"

"""Install the Debian package in a systemd container, where this machine can."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from contrib.debian.build import SYSTEM_PYTHON
from tests.support.packaging.systemd_container import SystemdContainer, first_missing_tool

MARKS = [
    pytest.mark.mesh,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.geteuid() != 0, reason="namespaces and mounts require root"),
    pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="dpkg-deb is not installed"),
    pytest.mark.skipif(
        bool(first_missing_tool()), reason=f"{first_missing_tool()} is not installed"
    ),
    pytest.mark.skipif(
        Path(SYSTEM_PYTHON).resolve().name != f"python3.{sys.version_info.minor}",
        reason=f"{SYSTEM_PYTHON} is a different Python version",
    ),
]
POLKIT = Path("/usr/lib/polkit-1/polkitd")


def install_package(machine: SystemdContainer, package: bytes) -> None:
    """Install a package as `apt install ./FILE` does."""
    machine.check_output("sh", "-c", "cat > /srv/certmesh.deb", given=package)
    machine.check_output("dpkg", "--install", "/srv/certmesh.deb")

"""Build the Debian package and install it in a systemd container, where this machine can."""

import atexit
import functools
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from contrib.debian.build import SYSTEM_PYTHON, lay_out, pack
from tests.support.packaging.systemd_container import SystemdContainer, first_missing_tool

needs_debian_host = [
    pytest.mark.mesh,
    pytest.mark.timeout(900),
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
"""The `pytestmark` of a module that installs the package."""
POLKIT = Path("/usr/lib/polkit-1/polkitd")


@functools.cache
def _lay_out_package() -> Path:
    directory = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, directory)
    lay_out(Path(directory, "tree"))
    return Path(directory, "tree")


@functools.cache
def build_package(release: str = "1.0.0") -> bytes:
    """Return certmesh's Debian package. Each test process compiles its files only once."""
    with tempfile.TemporaryDirectory() as target:
        return pack(_lay_out_package(), release, Path(target), "none").read_bytes()


def install_certmesh(host: SystemdContainer, package: bytes = b"") -> None:
    """Install certmesh as `apt install ./FILE` does."""
    host.check_output("sh", "-c", "cat > /srv/certmesh.deb", given=package or build_package())
    host.check_output("rm", "-f", "/var/lib/man-db/auto-update")  # skips rebuilding the index
    host.check_output("dpkg", "--force-unsafe-io", "--install", "/srv/certmesh.deb")
    host.check_output("rm", "/srv/certmesh.deb")

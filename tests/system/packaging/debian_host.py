"""A Debian host for tests: a systemd container with certmesh's package and Debian's own."""

import functools
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from contrib.debian.build import SYSTEM_PYTHON, lay_out, pack
from tests.support.packaging.systemd_container import (
    SystemdContainer,
    boot_container,
    first_missing_tool,
)
from tests.support.services.third_party_programs import DOWNLOAD_DIR

PACKAGES = DOWNLOAD_DIR / "debs"
"""One directory for each package that `make services` downloads, with its dependencies."""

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
"""The `pytestmark` of a module that uses `boot_host`."""


@functools.cache
def build_package() -> bytes:
    """Return certmesh's Debian package, built once for each test process."""
    with tempfile.TemporaryDirectory() as directory:
        lay_out(Path(directory, "tree"))
        return pack(Path(directory, "tree"), "1.0.0", Path(directory), "none").read_bytes()


@contextmanager
def boot_host(directory: Path) -> Iterator[SystemdContainer]:
    """Boot a container that starts its enabled services at a reboot, or skip the test."""
    (directory / "root").mkdir()
    with boot_container(directory / "root") as host:
        if host is None:
            pytest.skip("cannot start systemd in a namespace")
        # Leave out the services that happen to be enabled on the machine that runs the tests.
        host.check_output("sh", "-c", "rm -f /etc/systemd/system/*.target.wants/*")
        host.check_output("systemctl", "add-wants", "lab.target", "multi-user.target")
        host.check_output("systemctl", "mask", "getty.target")
        yield host


def install_certmesh(host: SystemdContainer, package: bytes = b"") -> None:
    """Install certmesh as `apt install ./FILE` does."""
    host.check_output("sh", "-c", "cat > /srv/certmesh.deb", given=package or build_package())
    host.check_output("dpkg", "--force-unsafe-io", "--install", "/srv/certmesh.deb")
    host.check_output("rm", "/srv/certmesh.deb")


def install_debian_packages(host: SystemdContainer, *names: str) -> None:
    """Install packages with their default configuration, which starts their services."""
    if missing := [name for name in names if not (PACKAGES / name).is_dir()]:
        pytest.skip(f"the package {missing[0]} is not downloaded (try make services)")
    files = {file.name: file for name in names for file in (PACKAGES / name).glob("*.deb")}
    host.check_output("sh", "-c", "rm -rf /srv/debs /var/lib/man-db/auto-update; mkdir /srv/debs")
    for name, file in files.items():
        host.check_output("sh", "-c", 'cat > "/srv/debs/$1"', "sh", name, given=file.read_bytes())
    if files:
        # A second pass installs the packages whose pre-dependencies came later in the first.
        install = "dpkg --force-unsafe-io --skip-same-version --install /srv/debs/*.deb"
        script = f"export DEBIAN_FRONTEND=noninteractive; {install} || {install}"
        host.check_output("sh", "-c", script)


def run_json(host: SystemdContainer, *argv: str) -> Any:
    """Run a certmesh command with `--json`, and return its output whatever its exit status."""
    done = host.run(argv[0], "--json", *argv[1:])
    assert done.stdout, done.stderr
    return json.loads(done.stdout)

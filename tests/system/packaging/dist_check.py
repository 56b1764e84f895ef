"""`make dist-check`: install or unpack each file of `make dist`, and a git URL, and run each.

Its name keeps it out of other runs, because it needs those files and downloads the dependencies.
"""

import json
import os
import subprocess
import sys
import tomllib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from contrib.build_hook import describe_commit
from contrib.packages import targets
from tests.support.environment import ORIGINAL
from tests.support.packaging.debian_package import install_certmesh, needs_debian_host
from tests.support.packaging.wheel import ROOT
from tests.system.packaging.debian_host import boot_host
from tests.system.packaging.platforms import emulator

pytestmark = needs_debian_host
DIST = ROOT / "dist"
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
SOURCE = f"{VERSION}.tar.gz"
PACKAGES = [
    suffix
    for target in targets.TARGETS.values()
    for suffix in (f"{target.name}.deb", f"{target.machine}.rpm", f"{target.name}.tar.gz")
]
DEB_BYTES_MAX = 40_000_000
UNPACK_AND_RUN = """
cd "$2"
case $1 in
*.deb) dpkg-deb --extract "$1" . ;;
*.rpm) rpm2archive --nocompression - <"$1" | tar -x ;;
*) tar -xf "$1"; exec certmesh/bin/certmesh version --json ;;
esac
usr/lib/certmesh/bin/python3 -I usr/bin/certmesh version --json
"""
IN_NEW_NETWORK = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def find_file(suffix: str) -> Path:
    (file,) = DIST.glob(f"certmesh*{suffix}")
    return file


def check_installation(
    certmesh: Callable[..., subprocess.CompletedProcess[str]], commit: str
) -> None:
    versions = json.loads(certmesh("version", "--json").stdout)
    assert (versions["version"], versions["commit"]) == (VERSION, commit)
    demo = certmesh("demo")
    assert demo.returncode == 0, demo.stdout + demo.stderr


def test_checksums_cover_all_files() -> None:
    checked = subprocess.check_output(("sha256sum", "--check", "SHA256SUMS"), cwd=DIST, text=True)
    expected = {f"{find_file(suffix).name}: OK" for suffix in (".whl", SOURCE, *PACKAGES)}
    assert set(checked.splitlines()) == expected


@pytest.mark.parametrize("source", [".whl", SOURCE, "git"])
def test_pip_installation_runs_the_demo(source: str, home: Path) -> None:
    commit = describe_commit(ROOT)
    if source == "git":
        requirement, commit = f"git+{ROOT.as_uri()}", commit.removesuffix("-dirty")
    else:
        requirement = str(find_file(source))
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    run = partial(subprocess.run, cwd=home, env=environment, text=True)
    run((sys.executable, "-m", "venv", "venv"), check=True)
    run((home / "venv/bin/pip", "install", "--quiet", requirement), check=True, env=ORIGINAL)
    command = (*IN_NEW_NETWORK, "venv/bin/certmesh")
    check_installation(lambda *args: run((*command, *args), capture_output=True), commit)


@pytest.mark.parametrize("suffix", PACKAGES)
def test_package_runs_this_commit(suffix: str, home: Path) -> None:
    versions = json.loads(emulator.run_script(UNPACK_AND_RUN, find_file(suffix), home))
    assert (versions["version"], versions["commit"]) == (VERSION, describe_commit(ROOT))
    assert [file.name for file in home.glob("**/xkcdpass/static/*")] == ["eff-long"]
    # OpenSSL would load its settings and modules from a build directory.
    build_paths = ("-e", "placehold_placehold", "-e", "certmesh-tests", "-e", f"{ROOT}/broker")
    assert subprocess.run(("grep", "-rlF", *build_paths, home), check=False).returncode == 1


@pytest.mark.parametrize("architecture", targets.TARGETS)
def test_debian_package_is_small(architecture: str) -> None:
    assert find_file(f"{architecture}.deb").stat().st_size <= DEB_BYTES_MAX


def test_debian_package_runs_the_demo_as_an_ordinary_user(tmp_path: Path) -> None:
    with boot_host(tmp_path) as host:
        install_certmesh(host, find_file(f"{targets.find_native().name}.deb").read_bytes())
        host.check_output("useradd", "--create-home", "visitor")
        as_visitor = ("runuser", "-u", "visitor", "--", "env", "--chdir=/home/visitor", "certmesh")
        check_installation(
            lambda *args: host.run(*as_visitor, *args, timeout_s=600), describe_commit(ROOT)
        )

"""The platforms that the packages are built for, and where the build finds its inputs."""

import platform
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).parent
CHECKOUT = HERE.parents[1]
CONDA_LOCK = HERE.parent / "locks/conda.lock"
PREFIX = Path("usr/lib/certmesh")
PYTHON = "3.15"
STDLIB = Path(f"lib/python{PYTHON}")
SITE_PACKAGES = STDLIB / "site-packages"
GLIBC_MINOR = 28


class Target(NamedTuple):
    """An architecture, as Debian, the kernel and conda name it."""

    name: str
    machine: str
    subdir: str


TARGETS = {
    "amd64": Target("amd64", "x86_64", "linux-64"),
    "arm64": Target("arm64", "aarch64", "linux-aarch64"),
}


class Pin(NamedTuple):
    """A line of `CONDA_LOCK`. `group` is a target's name, or `notices` for license texts only."""

    group: str
    subdir: str
    name: str
    version: str
    build: str
    sha256: str
    license: str


class BuildError(Exception):
    pass


def find_native() -> Target:
    for target in TARGETS.values():
        if target.machine == platform.machine():
            return target
    raise BuildError(f"cannot build packages on {platform.machine()}; use an amd64 or arm64 host")


def read_pins(group: str) -> list[Pin]:
    lines = CONDA_LOCK.read_text(encoding="utf-8").splitlines()
    return [Pin(*line.split(maxsplit=6)) for line in lines if line.startswith(f"{group} ")]


def read_lock_date() -> str:
    """Return the ISO date on which all pins were last updated."""
    lines = CONDA_LOCK.read_text(encoding="utf-8").splitlines()
    return next(line.split()[1] for line in lines if line.startswith("locked "))

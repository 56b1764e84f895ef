"""Add a signed apt index and signed checksums to a directory that has the packages.

Every path in them is relative, so the directory can be published at any URL.
"""

import hashlib
import subprocess
from email.utils import formatdate
from pathlib import Path

from contrib.packages import signing
from contrib.packages.targets import TARGETS
from contrib.packages.tree import put

PACKAGES = "packages"
PUBLIC_KEY = "certmesh.asc"
SUITE = "stable"
COMPONENT = "main"


def write(directory: Path, fingerprint: str) -> None:
    signing.export_public_key(fingerprint, directory / PUBLIC_KEY)
    signing.sign_detached(fingerprint, _write_checksums(directory / PACKAGES))
    suite = directory / "dists" / SUITE
    indexes = {f"{COMPONENT}/binary-{name}/Packages": _scan(directory, name) for name in TARGETS}
    for path, index in indexes.items():
        put(suite / path, index)
    put(suite / "Release", _describe_suite(indexes).encode())
    signing.sign_inline(fingerprint, suite / "Release", suite / "InRelease")


def _write_checksums(packages: Path) -> Path:
    lines = [f"{_digest(file.read_bytes())}  {file.name}\n" for file in sorted(packages.iterdir())]
    checksums = packages / "SHA256SUMS"
    put(checksums, "".join(lines).encode())
    return checksums


def _scan(directory: Path, architecture: str) -> bytes:
    command = ("dpkg-scanpackages", "--arch", architecture, PACKAGES)
    return subprocess.check_output(command, cwd=directory)


def _describe_suite(indexes: dict[str, bytes]) -> str:
    # If Origin, Label or Codename ever changes, apt asks for confirmation on every host.
    # There is no Valid-Until, because nothing signs a published directory again.
    lines = [
        "Origin: certmesh",
        "Label: certmesh",
        f"Suite: {SUITE}",
        f"Codename: {SUITE}",
        f"Date: {formatdate(usegmt=True)}",
        f"Architectures: {' '.join(TARGETS)}",
        f"Components: {COMPONENT}",
        "SHA256:",
        *(f" {_digest(index)} {len(index)} {path}" for path, index in indexes.items()),
    ]
    return "\n".join(lines) + "\n"


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()

"""Describes a package that contains its own Python. `contrib/packages` writes the file."""

import sys
from pathlib import Path
from typing import NamedTuple

from broker.common import path_checks

FILE = Path(sys.prefix, "CERTMESH_BUNDLE")
SYSTEM_ROOTS = (
    Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"),  # Fedora, RHEL
    Path("/etc/ssl/certs/ca-certificates.crt"),  # Debian, Ubuntu, Arch
    Path("/var/lib/ca-certificates/ca-bundle.pem"),  # SUSE
)


class Bundle(NamedTuple):
    """`locked_on` is the ISO date on which the bundled components were last updated."""

    revision: str
    locked_on: str


def read() -> Bundle | None:
    """Return None if certmesh runs on the system's Python."""
    try:
        revision, locked_on = FILE.read_text(encoding="ascii").split()
    except OSError, ValueError:
        return None
    return Bundle(revision, locked_on)


def find_system_roots() -> Path | None:
    """Return the host's file of trusted roots, whose location a bundled OpenSSL does not know."""
    return next(filter(path_checks.is_file, SYSTEM_ROOTS), None)

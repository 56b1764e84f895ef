"""Identify the installed code more precisely than its version, which many commits share."""

import functools
import hashlib
from pathlib import Path

from broker.common.runtime import bundle
from broker.common.runtime.version import get_installed_version

PACKAGES = ("broker", "workers")
DIGITS = 12


@functools.cache
def compute_build_id() -> str:
    """Return the version plus a hash of the source files and of the package's revision.

    The hash covers contents, not timestamps, so reinstalling the same code does not restart a node.
    """
    root = Path(__file__).parents[3]
    digest = hashlib.sha256()
    for package in PACKAGES:
        for source in sorted((root / package).rglob("[a-z_]*.py"), key=str):
            digest.update(source.read_bytes())
    digest.update(" ".join(bundle.read() or ()).encode())
    return f"{get_installed_version()}+{digest.hexdigest()[:DIGITS]}"

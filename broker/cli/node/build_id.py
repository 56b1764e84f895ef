"""Identify the installed code more precisely than its version, which many commits share."""

import functools
import hashlib
from pathlib import Path

from broker.common.runtime import bundle
from broker.common.runtime.version import get_installed_version

PACKAGES = ("broker", "workers")
DIGITS = 12
ROOT = Path(__file__).parents[3]


@functools.cache
def compute_build_id() -> str:
    """Return the version plus a hash of the source files and of the package's revision.

    The hash covers contents, not timestamps, so reinstalling the same code does not restart a node.
    """
    digest = hashlib.sha256()
    for file in _list_identifying_files():
        digest.update(file.read_bytes())
    digest.update(" ".join(bundle.read() or ()).encode())
    return f"{get_installed_version()}+{digest.hexdigest()[:DIGITS]}"


def _list_identifying_files() -> list[Path]:
    """Return the sources, or in a package its RECORD, which has a hash of each.

    Elsewhere the sources can change without it, as in an editable installation.
    """
    if bundle.read() and (records := sorted(ROOT.glob("certmesh_lan-*.dist-info/RECORD"))):
        return records
    sources = (file for package in PACKAGES for file in (ROOT / package).rglob("[a-z_]*.py"))
    return sorted(sources, key=str)

"""A per-process temporary directory for fuzz targets that read files."""

import atexit
import functools
import os
import shutil
import tempfile
from pathlib import Path

SCRATCH_PARENT_VARIABLE = "CERTMESH_FUZZ_PLACE"
"""Names the parent directory. libFuzzer exits without cleanup, so the parent process removes it."""


@functools.cache
def get_scratch_dir() -> Path:
    """Return the temporary directory, whose path is short enough for Unix sockets."""
    parent = os.environ.get(SCRATCH_PARENT_VARIABLE, "/tmp")  # noqa: S108 (short, for sockets)
    directory = Path(tempfile.mkdtemp(prefix="cmz-", dir=parent))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory


def write_scratch_file(data: bytes, name: str) -> Path:
    """Write `data` to the scratch file `name` with mode 0600, and return its path."""
    path = get_scratch_dir() / name
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.touch(mode=0o600)
    path.write_bytes(data)
    return path

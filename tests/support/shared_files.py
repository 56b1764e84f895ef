"""Files that are expensive to make, and that all test processes of one run share."""

import atexit
import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

VARIABLE = "TEST_SHARED_FILES"


def ensure_directory() -> Path:
    """Return the run's directory. Test processes that start after the first call inherit it."""
    if VARIABLE not in os.environ:
        os.environ[VARIABLE] = tempfile.mkdtemp(prefix="cm-shared-")
        atexit.register(shutil.rmtree, os.environ[VARIABLE])
    return Path(os.environ[VARIABLE])


def make_once(name: str, fill: Callable[[Path], None]) -> Path:
    """Return a directory that `fill` has filled, in this process or in another."""
    directory = ensure_directory() / name
    with directory.with_name(f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            draft = Path(tempfile.mkdtemp(dir=directory.parent))
            fill(draft)
            draft.rename(directory)
    return directory

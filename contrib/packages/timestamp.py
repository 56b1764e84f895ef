"""The time of every file in a package, so that two builds of one commit are identical."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from contrib.packages.targets import CHECKOUT, BuildError

VARIABLE = "SOURCE_DATE_EPOCH"


def find_source_time() -> int:
    """Return `SOURCE_DATE_EPOCH`, or else the time of the commit or of an unpacked archive."""
    if given := os.environ.get(VARIABLE):
        if not given.isdecimal():
            raise BuildError(f"{VARIABLE} must be a number of seconds since 1970, not {given!r}")
        return int(given)
    if (CHECKOUT / ".git").exists():
        command = ("git", "log", "-1", "--no-show-signature", "--format=%ct")
        with suppress(OSError, subprocess.CalledProcessError):
            return int(subprocess.check_output(command, cwd=CHECKOUT))
    return int((CHECKOUT / "pyproject.toml").stat().st_mtime)


def set_file_times(tree: Path, time_s: int) -> None:
    for path in (tree, *tree.rglob("*")):
        os.utime(path, (time_s, time_s), follow_symlinks=False)

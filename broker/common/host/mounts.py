"""Find the file system of a directory, and notice when its disk is not mounted."""

import os
import re
from pathlib import Path

FSTAB = Path("/etc/fstab")
_FSTAB_ENTRY = re.compile(r"(?m)^[ \t]*[^#\s]\S*[ \t]+(/\S*)[ \t]+\S+[ \t]*(\S*)")


def find_mount_point(directory: Path) -> Path:
    """Return the root of the file system that has `directory`, or would have it once created."""
    real = Path(os.path.realpath(directory))
    return next((path for path in (real, *real.parents) if os.path.ismount(path)), Path("/"))


def find_unmounted(directory: Path) -> Path | None:
    """Return the mount point above `directory` that /etc/fstab lists and that has no disk now."""
    try:
        entries = _FSTAB_ENTRY.findall(os.fsdecode(FSTAB.read_bytes()))
    except OSError:
        return None
    real = Path(os.path.realpath(directory))
    for escaped, options in entries:
        if {"bind", "rbind"}.isdisjoint(options.split(",")):  # `ismount` can miss a bind mount
            point = Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), escaped))
            if real.is_relative_to(point) and not os.path.ismount(point):
                return point
    return None

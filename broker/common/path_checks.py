"""Examine a path, and raise `OSError` if that is not possible.

The methods of `Path` return False for any error, so a directory that the user may not enter, or a
failing disk, would look as if the node, a key or a server's configuration were not there.
"""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

SYMLINKS_MAX = 40
_MISSING = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def exists(path: Path) -> bool:
    return _read_mode(path) is not None


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_read_mode(path) or 0)


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_read_mode(path) or 0)


def is_symlink(path: Path) -> bool:
    return stat.S_ISLNK(_read_mode(path, follow_symlinks=False) or 0)


def walk(file: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Resolve a path as the kernel does, and yield each directory and symlink on the way."""
    resolved = Path("/")
    parts = list(file.parts)
    links = 0
    while parts:
        path = resolved / parts.pop(0)
        status = path.lstat()
        yield path, status
        if not stat.S_ISLNK(status.st_mode):
            resolved = path
        elif (links := links + 1) > SYMLINKS_MAX:
            raise OSError(errno.ELOOP, "too many symlinks", str(file))
        else:
            parts[:0] = path.readlink().parts


def _read_mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno not in _MISSING:
            raise
    except ValueError:  # no file can have a null byte in its name
        pass
    return None

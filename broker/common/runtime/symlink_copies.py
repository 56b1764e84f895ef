"""Make room for a symlink that `cp -rL` or `scp -r` has replaced with a copy of its target."""

import filecmp
import os
import shutil
from pathlib import Path

from broker.common import path_checks


def is_real_directory(path: Path) -> bool:
    return path_checks.is_dir(path) and not path_checks.is_symlink(path)


def set_aside(copy: Path, original: Path, into: Path) -> None:
    """Move `copy` to `into/.NAME.aside-*`, and delete it if `original` has all of its files.

    A copy holds private keys, so it is kept only if something would otherwise be lost.
    """
    aside = into / f".{copy.name[:64]}.aside-{os.urandom(4).hex()}"
    copy.rename(aside)
    if not _is_contained_in(aside, original):
        return
    if is_real_directory(aside):
        shutil.rmtree(aside, ignore_errors=True)  # with `[users]`, it may be another user's
    else:
        aside.unlink()


def _is_contained_in(copy: Path, original: Path) -> bool:
    try:
        if not is_real_directory(copy):
            return path_checks.is_symlink(copy) or filecmp.cmp(copy, original, shallow=False)
        return all(_is_contained_in(entry, original / entry.name) for entry in copy.iterdir())
    except OSError:
        return False

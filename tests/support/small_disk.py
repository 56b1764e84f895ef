"""Simulate a full disk with a small tmpfs, or with RLIMIT_FSIZE if mounting is not possible."""

import os
import resource
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

CHUNK = bytes(4096)


@contextmanager
def set_up_full_disk_simulation(
    directory: Path,
) -> Iterator[Callable[[], AbstractContextManager[None]]]:
    """Yield a context manager factory that makes writes to `directory` fail while active.

    As root, this mounts a small tmpfs there and fills it. Otherwise it sets a file size limit of
    zero for the whole process.
    """
    mount = ("mount", "-t", "tmpfs", "-o", "size=8m,mode=0700", "tmpfs", str(directory))
    mounted = (
        os.geteuid() == 0 and not subprocess.run(mount, capture_output=True, check=False).returncode
    )
    try:
        yield (
            (lambda: _fill_file_system(directory / "ballast")) if mounted else _zero_file_size_limit
        )
    finally:
        if mounted:
            subprocess.run(("umount", "--lazy", str(directory)), check=True)


@contextmanager
def _fill_file_system(ballast: Path) -> Iterator[None]:
    with ballast.open("wb", buffering=0) as file, suppress(OSError):
        while file.write(CHUNK):
            pass
    assert not os.statvfs(ballast).f_bavail
    try:
        yield
    finally:
        ballast.unlink()


@contextmanager
def _zero_file_size_limit() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))

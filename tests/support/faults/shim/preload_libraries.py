"""Compile the LD_PRELOAD libraries that intercept libc calls, on first use.

For example, to shift the clock:

    with tempfile.TemporaryDirectory() as directory:  # must outlive the processes
        clock = ClockShim(Path(directory))            # raises NoCompilerError without cc
        node = RealNode.create(port, environment=clock.environment())
        clock.set(3600 * 1000)                        # all node processes are an hour ahead

Combine libraries with `merge_environments(clock.environment(), disk.environment())`. Mark tests
that use them with `needs_compiler`.
"""

import shutil
import struct
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

HERE = Path(__file__).parent
COMPILER = shutil.which("cc")
needs_compiler = pytest.mark.skipif(COMPILER is None, reason="no C compiler (cc) is installed")


class NoCompilerError(RuntimeError):
    """No C compiler (`cc`) is installed."""


def compile_preload_library(name: str, directory: Path) -> Path:
    """Compile `name`.c into a shared library in `directory` and return its path.

    Raises:
        NoCompilerError: `cc` is not on the PATH.
    """
    if COMPILER is None:
        raise NoCompilerError("no C compiler (cc) is installed")
    library = directory / f"{name}.so"
    if not library.exists():
        flags = ["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror"]
        source = str(HERE / f"{name}.c")
        subprocess.run([COMPILER, *flags, "-o", str(library), source, "-ldl"], check=True)
    return library


def merge_environments(*environments: Mapping[str, str]) -> dict[str, str]:
    """Merge environments, joining LD_PRELOAD and PYTHONPATH.

    All other variables must be distinct.
    """
    combined: dict[str, str] = {}
    for environment in environments:
        for name, value in environment.items():
            if name in {"LD_PRELOAD", "PYTHONPATH"} and name in combined:
                combined[name] = f"{combined[name]}:{value}"
            else:
                combined[name] = value
    return combined


class ClockShim:
    """Shifts the wall clock of every process that was started with `environment()`."""

    def __init__(self, directory: Path) -> None:
        self._library = compile_preload_library("clock", directory)
        self._file = directory / "clock.offset"
        self.set(0)

    def get_preload_environment(self) -> dict[str, str]:
        """Return the environment variables that make a process use this clock."""
        return {"LD_PRELOAD": str(self._library), "CERTMESH_SHIM_CLOCK": str(self._file)}

    def set(self, offset_ms: int) -> None:
        """Set the offset from the real time. Running processes see the change immediately."""
        mode = "r+b" if self._file.exists() else "wb"
        with self._file.open(mode) as file:
            file.write(struct.pack("=q", offset_ms))

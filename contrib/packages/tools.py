"""The build's cache and its download tools, which stay out of .venv because they are large.

Usage: python -m contrib.packages.tools MODULE ARGUMENT...
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from contrib.packages.targets import CHECKOUT

LOCK = CHECKOUT / "contrib/locks/dist.lock"


def make_cached(name: str, inputs: str, fill: Callable[[Path], None]) -> Path:
    """Return the directory that `fill` makes from `inputs`. It never changes afterward."""
    ask = ("sh", "-ec", '. contrib/cache.sh; printf %s "$cache"')
    cache = Path(subprocess.check_output(ask, cwd=CHECKOUT, text=True))
    entry = cache / f"{name}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    with entry.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not entry.exists():
            print(f"downloading {entry} (once) ...", file=sys.stderr)
            with tempfile.TemporaryDirectory(dir=cache) as work:
                fill(Path(work, "entry"))
                Path(work, "entry").rename(entry)
    return entry


def run(module: str, *arguments: str | Path) -> None:
    """Run a module with pip and rattler available."""
    tools = make_cached("package-tools", LOCK.read_text(encoding="utf-8"), _install)
    environment = {**os.environ, "PYTHONPATH": str(tools)}
    command = (sys.executable, "-m", module, *arguments)
    subprocess.run(command, check=True, cwd=CHECKOUT, env=environment)


def _install(directory: Path) -> None:
    # An environment that uv has made has no pip.
    uv = ("uv", "pip", "install", "--python", sys.executable)
    pip = (sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-compile")
    options = ("--quiet", "--require-hashes", "--target", directory, "-r", LOCK)
    subprocess.run((*(uv if shutil.which("uv") else pip), *options), check=True)


if __name__ == "__main__":
    try:
        run(*sys.argv[1:])
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # the program has printed the reason

"""Build the wheel without a network."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


def build_wheel_offline(target: Path) -> Path:
    """Build the wheel in `target`, without network access, and return its path."""
    backend = "import sys, hatchling.build as b; print(b.build_wheel(sys.argv[1]))"
    done = subprocess.run(
        (sys.executable, "-c", backend, str(target)),
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return target / done.stdout.strip().splitlines()[-1]

"""Runs the complete demo end to end, with three nodes under supervisord."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.mesh
@pytest.mark.long
def test_demo_passes_all_steps(home: Path) -> None:
    args = (sys.executable, "-m", "broker.cli", "demo", "--json", "--home", str(home / "d"))
    done = subprocess.run(args, capture_output=True, text=True, timeout=280, check=False)
    shown = json.loads(done.stdout) if done.stdout else {}
    assert done.returncode == 0, f"{done.stderr}\n{json.dumps(shown, indent=1)}"
    assert shown["schema"] == "certmesh.demo/1"
    assert [step["n"] for step in shown["steps"]] == list(range(1, 14))
    assert all(step["ok"] for step in shown["steps"])
    assert (shown["passed"], shown["failed"]) == (13, 0)

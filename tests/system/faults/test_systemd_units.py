"""The systemd units are valid and hardened, and a node works under their restrictions."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.faults.users_scenario import NAMESPACE

pytestmark = [pytest.mark.faults]
TREE = Path(__file__).parents[3]
EXPOSURE_MAX = {
    "broker/cli/service/system.service": 20,
    "broker/cli/service/user.service": 100,
    "contrib/systemd/certmesh-users.service": 35,
}
"""`systemd-analyze security` exposure in tenths, where 100 means unprotected.

A user unit can enforce little, so the processes drop unneeded privileges themselves.
"""


def _run_systemd_analyze(*arguments: str) -> subprocess.CompletedProcess[str]:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed")
    line = ["systemd-analyze", *arguments]
    return subprocess.run(line, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("unit", sorted(EXPOSURE_MAX))
def test_unit_passes_systemd_analyze_verify(unit: str, tmp_path: Path) -> None:
    """Misspelled directives, including hardening ones, would be silently ignored."""
    text, name = (TREE / unit).read_text(), Path(unit).name
    # certmesh is not installed system-wide here, and the executable path is not under test.
    runnable = re.sub(r"^(Exec\w+)=\S+", r"\1=/bin/true", text, flags=re.MULTILINE)
    (tmp_path / name).write_text(runnable)
    done = _run_systemd_analyze("verify", "--man=no", str(tmp_path / name))
    ours = [line for line in done.stderr.splitlines() if name in line]
    assert not ours, ours


@pytest.mark.parametrize("unit", sorted(EXPOSURE_MAX))
def test_unit_exposure_score_is_within_limit(unit: str) -> None:
    """Catches the accidental removal of a hardening directive."""
    limit = f"--threshold={EXPOSURE_MAX[unit]}"
    done = _run_systemd_analyze("security", "--offline=true", limit, str(TREE / unit))
    assert done.returncode == 0, done.stdout[-300:]


def test_node_works_under_systemd_unit_restrictions() -> None:
    """The node renews, runs hooks and stops without capabilities or executable memory.

    Setuid programs gain no privileges either.
    """
    if os.geteuid() != 0 or shutil.which("setpriv") is None:
        pytest.skip("needs root and setpriv")
    if subprocess.run([*NAMESPACE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot create namespaces on this machine")
    scenario = f"{sys.executable} -m tests.system.faults.restricted_scenario 36120"
    drop_privileges = "setpriv --no-new-privs --bounding-set=-all --inh-caps=-all"
    done = subprocess.run(
        [*NAMESPACE, "sh", "-c", f"ip link set lo up && exec {drop_privileges} {scenario}"],
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
        cwd=TREE,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(done.stdout)
    if not found.pop("memory"):
        pytest.skip("this kernel cannot forbid executable memory")
    assert found == {
        "uid": 0,
        "programs": 10,
        "effective": "0" * 16,
        "hooks": [0],
        "down": 0,
    }

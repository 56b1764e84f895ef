"""Tests that run in parallel never share a port."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.ports import reserve_ports

ROOT = Path(__file__).parents[2]
RESERVE = "from tests.support.ports import reserve_ports; print(reserve_ports(1))"


def reserve_in_another_process():
    return int(subprocess.check_output([sys.executable, "-c", RESERVE], cwd=ROOT))


def test_reserved_ports_are_not_handed_out_again():
    mine = [*range(first := reserve_ports(3), first + 3), reserve_ports(1)]
    assert len({*mine, reserve_in_another_process()}) == 5


def test_tests_that_start_nodes_declare_no_fixed_port():
    fixed = re.compile(r"(?m)^[A-Z_, ]*PORT[A-Z_, ]* = \(?\d\d_?\d\d\d\b")
    files = (path for path in ROOT.glob("tests/**/*.py") if "lab" not in path.parts)
    found = [
        path for path in files if path.name != "__main__.py" and fixed.search(path.read_text())
    ]
    assert found == []

"""Seeds break the nodes that people run, forks of a warm supervisord, and their faults arrive."""

import errno
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from tests.faults.harness.lane import Stage
from tests.faults.harness.mesh import Node
from tests.faults.injectors.failpoint import arm
from tests.faults.injectors.signals import INJECTORS, programs_of
from tests.faults.inside.failpoints import VARIABLE
from tests.faults.shim.build import needs_compiler
from tests.faults.shim.disk import GROWTH, RULES_FILE, Action, Disk, Rule
from tests.support import eventually

PORT = 30_940
FORKED_ONLY = 0x40
"""PF_FORKNOEXEC among the flags of proc_pid_stat(5)."""
pytestmark = [pytest.mark.faults, pytest.mark.mesh, pytest.mark.timeout(200), needs_compiler]


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    """A lone node as a seed gets it."""
    stage = Stage(PORT)
    yield stage.life_for(1).mesh.nodes[0]
    stage.clear()


def is_fork(pid: int) -> bool:
    """Return whether a process has executed no program of its own."""
    flags = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[6]
    return bool(int(flags) & FORKED_ONLY)


def test_every_program_is_a_fork(node: Node) -> None:
    """Injectors come by PYTHONPATH, with which each would get an interpreter of its own."""
    assert {is_fork(pid) for pid in node.pids().values()} == {True}


def test_signals_know_the_processes_that_supervisord_knows(node: Node) -> None:
    """They are found without asking it."""
    eventually(lambda: set(programs_of(node)) == set(node.pids().values()))
    assert programs_of(node)[node.pids()["roster-sync"]] == "roster_sync"


@pytest.mark.parametrize("name", ["kill", "terminate", "kill-broker", "kill-workers"])
def test_a_signal_ends_somebody(node: Node, name: str) -> None:
    """Seeds that hit nobody pass."""
    eventually(node.is_ok, within_s=30)
    before = node.processes().keys()
    injector = next(found for found in INJECTORS if found.name == name)
    injector.harm([node], Random(0)).heal()
    eventually(lambda: before - node.processes().keys())
    eventually(node.is_ok, within_s=30)


def test_a_full_disk_reaches_the_broker(node: Node) -> None:
    """The shim was loaded when the process was supervisord."""
    with closing(Disk.at(Path(node.environment[RULES_FILE]))) as disk:
        disk.set(0, Rule(GROWTH, Action.FAIL, errno.ENOSPC, f"{node.home}/", "", 0, -1))
        refused = node.run("invite", "create", "nas")
        disk.clear()
    assert "disk is full" in refused.stdout + refused.stderr


def test_the_broker_dies_at_a_point(node: Node) -> None:
    """Its functions were imported before they were wrapped."""
    control, before = Path(node.environment[VARIABLE]), node.pids()["broker"]
    arm(control, "tick.before", 5)
    eventually(lambda: before not in node.processes())
    control.unlink()


def test_a_function_that_was_imported_by_name_is_a_point_too(node: Node) -> None:
    """A broker that starts writes files."""
    hits = Path(f"{node.environment[VARIABLE]}.hits")
    hits.touch()
    os.kill(eventually(lambda: node.pids().get("broker", 0)), signal.SIGKILL)
    eventually(lambda: "write-atomic.before" in hits.read_text(), within_s=30)

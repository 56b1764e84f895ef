"""What the commands say about a timer member, given the result of its run."""

import contextlib
import shutil
from pathlib import Path

import pytest

from broker.cli.context import CLIContext
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.ledger import check_ledger_hash_chain
from broker.common.clock import wall_clock_s
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.paths import Paths
from broker.wire.processes.timer import SyncResult
from tests.broker.cli.stopped_node import LIFETIME_S, create_stopped_node
from tests.support.cli.cli_runner import Certmesh


@pytest.fixture
def member(home: Path) -> Paths:
    """An enrolled node with neither a CA key nor a ledger."""
    paths = create_stopped_node(home)
    shutil.rmtree(paths.authority)
    paths.ledger.unlink()
    return paths


@pytest.mark.usefixtures("member")
def test_sync_blames_an_expired_certificate_instead_of_the_ca(
    certmesh: Certmesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    unanswered = contextlib.nullcontext(SyncResult(reached=False))
    monkeypatch.setattr("broker.cli.node.timer.run_cycle", lambda *_: unanswered)
    assert certmesh("sync").status == Exit.UNREACHABLE
    later = wall_clock_s() + LIFETIME_S
    monkeypatch.setattr("broker.cli.commands.sync.wall_clock_s", lambda: later)
    assert certmesh("sync").status == Exit.ATTENTION


def test_missing_ledger_is_no_damage_before_a_members_first_start(member: Paths) -> None:
    node = DoctorContext(CLIContext(home_option=str(member.home)))
    assert [finding.state for finding in check_ledger_hash_chain(node)] == ["skip"]

"""A rolling restart copes with programs that the watchdog removes meanwhile."""

from pathlib import Path
from unittest import mock

import pytest

from broker.cli.node.reload_plan import RollingRestart
from broker.cli.node.supervisor import SupervisedProgram
from broker.common.errors import InternalError


def test_only_a_removed_ca_program_counts_as_restarted(tmp_path: Path) -> None:
    broker, spare, gateway = (
        SupervisedProgram(name, group, "RUNNING", 7, 0, "", tmp_path / "log")
        for name, group in (("broker",) * 2, ("renewal-1", "renewal-more"), ("gateway",) * 2)
    )
    supervisor = mock.Mock()
    supervisor.list_programs.return_value = (broker,)
    restarter = RollingRestart(supervisor, mock.Mock(), deadline_ms=0)
    restarter.restart(spare)
    with pytest.raises(InternalError):
        restarter.restart(gateway)

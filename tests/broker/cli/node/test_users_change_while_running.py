"""Changing `[users]` while the node runs is rejected before any program is restarted."""

import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import pytest

from broker.cli.node.file_ownership import check_process_users_match_settings
from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.common.errors import SettingsError
from broker.common.settings.loading import parse_settings
from broker.common.settings.sections import Settings

AS_ROOT = pytest.mark.skipif(
    os.geteuid() != 0, reason="only root can start processes as another user"
)
NOBODY_UID = 65_534


@dataclass
class FakeSupervisor:
    """A fake supervisor that reports this process as supervisord and `started` as its programs."""

    started: dict[str, int]
    state: str = "RUNNING"

    def pid(self) -> int:
        return os.getpid()

    def list_programs(self) -> tuple[SupervisedProgram, ...]:
        return tuple(
            SupervisedProgram(name, name, self.state, pid, 0, "", Path("/dev/null"))
            for name, pid in self.started.items()
        )


@pytest.fixture
def nobody_user_process_pid() -> Iterator[int]:
    """Yield the PID of a process that runs as the user `nobody`."""
    with subprocess.Popen(["sleep", "60"], user=NOBODY_UID) as process:
        yield process.pid
        process.kill()


def _running_users_error_text(running: FakeSupervisor, users: dict[str, str]) -> str:
    settings = parse_settings({"users": users}, "x") if users else Settings()
    try:
        check_process_users_match_settings(cast("Supervisor", running), settings, "certmesh down")
    except SettingsError as error:
        return f"{error.detail}: {error.hint}"
    return ""


@AS_ROOT
def test_check_running_users_rejects_user_added_while_running() -> None:
    """The broker would restart as a user that cannot enter its directory."""
    running = FakeSupervisor({"watchdog": os.getpid(), "gateway": os.getpid()})
    assert "gateway" in _running_users_error_text(running, {"gateway": "nobody"})


@AS_ROOT
def test_check_running_users_applies_renewal_user_to_extra_renewal_workers() -> None:
    assert "renewal" in _running_users_error_text(
        FakeSupervisor({"renewal-more": os.getpid()}), {"renewal": "nobody"}
    )


@AS_ROOT
def test_check_running_users_rejects_user_removed_while_running(
    nobody_user_process_pid: int,
) -> None:
    """Files would remain owned by a user that is no longer configured."""
    assert "gateway" in _running_users_error_text(
        FakeSupervisor({"gateway": nobody_user_process_pid}), {}
    )


@AS_ROOT
def test_check_running_users_accepts_matching_users_and_ignores_stopped_programs(
    nobody_user_process_pid: int,
) -> None:
    running = FakeSupervisor(
        {
            "watchdog": os.getpid(),
            "gateway": nobody_user_process_pid,
            "my-own": nobody_user_process_pid,
        }
    )
    assert _running_users_error_text(running, {"gateway": "nobody"}) == ""
    assert (
        _running_users_error_text(
            FakeSupervisor({"gateway": os.getpid()}, "BACKOFF"), {"gateway": "nobody"}
        )
        == ""
    )


def test_check_running_users_passes_without_users_section() -> None:
    assert _running_users_error_text(FakeSupervisor({"broker": os.getpid()}), {}) == ""

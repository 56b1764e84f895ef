"""The broker passes an operator's restart requests to the watchdog."""

from pathlib import Path

import pytest

from broker.common.errors import ConflictError, NotFoundError, UnavailableError
from broker.wire.base import Ack
from broker.wire.ids import Service
from broker.wire.processes.watchdog import (
    OverdueProcessesView,
    PendingProcessRestart,
    ReportProcesses,
    RestartProcess,
    SupervisedProcessEntry,
)
from tests.support.mesh.in_process_broker import InProcessBroker

LINES = (
    SupervisedProcessEntry("gateway", 100, "RUNNING", 0, 0),
    SupervisedProcessEntry("mail", 0, "STOPPING", 0, 0),
)


def fetch_pending_restart_requests(broker: InProcessBroker) -> tuple[PendingProcessRestart, ...]:
    """Report the process table as the watchdog and return the requested restarts."""
    return broker.ask(Service.WATCHDOG, ReportProcesses(LINES), OverdueProcessesView).restarts


def test_restart_request_reaches_watchdog_with_current_pid(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    assert fetch_pending_restart_requests(broker) == ()
    broker.ask(Service.CONSOLE, RestartProcess("gateway", "ann"), Ack)
    assert fetch_pending_restart_requests(broker) == (PendingProcessRestart("gateway", 100, "ann"),)


def test_restart_is_rejected_without_watchdog_or_running_process(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    with pytest.raises(UnavailableError, match="watchdog"):
        broker.ask(Service.CONSOLE, RestartProcess("gateway", "ann"), Ack)
    fetch_pending_restart_requests(broker)
    with pytest.raises(NotFoundError, match="no process named nginx"):
        broker.ask(Service.CONSOLE, RestartProcess("nginx", "ann"), Ack)
    with pytest.raises(ConflictError, match="being stopped"):
        broker.ask(Service.CONSOLE, RestartProcess("mail", "ann"), Ack)
    assert fetch_pending_restart_requests(broker) == ()

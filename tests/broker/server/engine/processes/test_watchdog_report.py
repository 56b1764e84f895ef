"""The broker tells the watchdog about processes that fail to register in time."""

from pathlib import Path

from broker.common.units import Millis
from broker.server.engine.processes.logic.liveness import REREGISTER_TIMEOUT_MS, STARTUP_TIMEOUT_MS
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import Metric
from broker.wire.processes.liveness import WorkerHeartbeat, WorkerHeartbeatReply
from broker.wire.processes.watchdog import (
    OverdueProcessesView,
    ReportProcesses,
    SupervisedProcessEntry,
)
from tests.support.mesh.in_process_broker import InProcessBroker
from tests.support.metrics_helpers import get_metric_value, scrape_metrics


def test_process_hung_before_broker_start_is_reported_overdue(home: Path) -> None:
    """A process that never registered has no heartbeat deadline that it could miss."""
    broker = InProcessBroker.create_with_new_mesh(home)
    subsystems = broker.subsystems
    lines = tuple(
        SupervisedProcessEntry(name, pid, "RUNNING", 0, 0, STARTUP_TIMEOUT_MS)
        for name, pid in (("renewal-0", 4711), ("broker", 4712))
    )
    assert fetch_processes_to_kill(broker, lines) == []
    subsystems.core.started_ms = Millis(subsystems.core.started_ms - STARTUP_TIMEOUT_MS)
    assert fetch_processes_to_kill(broker, lines) == [("renewal-0", 4711)]


def test_previously_registered_process_has_shorter_registration_timeout(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    subsystems = broker.subsystems
    subsystems.core.started_ms = Millis(subsystems.core.started_ms - REREGISTER_TIMEOUT_MS)
    known = SupervisedProcessEntry(
        "console", 4711, "RUNNING", 0, 0, REREGISTER_TIMEOUT_MS + 1, greeted=True
    )
    other = SupervisedProcessEntry("gateway", 4712, "RUNNING", 0, 0, STARTUP_TIMEOUT_MS)
    assert fetch_processes_to_kill(broker, (known, other)) == [("console", 4711)]


def test_watchdog_reply_lists_registered_pids(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    broker.ask(Service.CONSOLE, WorkerHeartbeat(progress=1, within_ms=9_000), WorkerHeartbeatReply)
    (console,) = (
        w
        for w in broker.subsystems.processes.workers.list_all_workers()
        if w.service == Service.CONSOLE
    )
    lines = (
        SupervisedProcessEntry("console", console.pid, "RUNNING", 0, 0, 1),
        SupervisedProcessEntry("gateway", 4712, "RUNNING", 0, 0, 1),
    )
    view = broker.ask(Service.WATCHDOG, ReportProcesses(lines), OverdueProcessesView)
    assert view.greeted == (console.pid,)


def test_quiet_heartbeat_counts_but_is_answered_only_for_an_unknown_worker(home: Path) -> None:
    broker = InProcessBroker.create_with_new_mesh(home)
    known = broker.register_worker(Service.RENEWAL)
    beat = WorkerHeartbeat(progress=7, within_ms=0, quiet=True)
    (answer,) = broker.dispatch_request_batch([(known, beat, b"k" * 16), (b"new", beat, b"n" * 16)])
    assert (answer.caller.identity, answer.reply.registered) == (b"new", False)
    (worker,) = broker.subsystems.processes.workers.list_all_workers()
    assert worker.beat.progress == 7
    samples = scrape_metrics(broker)
    assert get_metric_value(samples, Metric.BROKER_REQUESTS_TOTAL, kind="beat", result="ok") == 2


def fetch_processes_to_kill(
    broker: InProcessBroker, lines: tuple[SupervisedProcessEntry, ...]
) -> list[tuple[str, int]]:
    """Report the process table and return the processes that the watchdog should kill."""
    view = broker.ask(Service.WATCHDOG, ReportProcesses(lines), OverdueProcessesView)
    return [(one.instance, one.pid) for one in view.overdue]

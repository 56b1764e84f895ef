"""Process status from supervisord and the run directory, for when the broker or console is down.

This covers each process's state, PID, restart count and last exit, but not what only the worker
knows, such as its last success and next run. The module also identifies failed processes in a
status from either source.
"""

from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.common.clock import boottime_ms
from broker.common.display import vocabulary
from broker.common.runtime.exit_history import read_last_exit_of_each_process
from broker.common.runtime.paths import Paths
from broker.common.runtime.restart_backoff import ProcessStartHistory
from broker.common.runtime.watchdog_state import RestartCount, read_restart_counts
from broker.common.units import UnixSeconds
from broker.wire.node import WorkersView, WorkerView, build_unregistered_worker_view
from broker.wire.processes.watchdog import SupervisedProcessEntry

BROKER = "broker"
WAITING = "BACKOFF"
RUNNING_STATES = ("RUNNING", "STARTING")
DOWN_STATES = vocabulary.SUPERVISOR_DOWN_STATES
CRASH_LOOP_EXITS = 3
"""Consecutive early exits after which a process counts as down, as in `certmesh status`."""


def fetch_from_supervisord(supervisor: Supervisor, paths: Paths) -> WorkersView | None:
    """Build the process status without the broker. Return None if supervisord does not respond."""
    programs = supervisor.list_programs()
    pid = supervisor.pid()
    if programs is None or pid is None:
        return None
    restart_counts = read_restart_counts(paths.run, pid)
    exits = read_last_exit_of_each_process(paths.log / "supervisord.log")
    processes = {}
    for program in programs:
        last_exit = exits.get(program.name)
        exit_description = last_exit.words if last_exit is not None else ""
        processes[program.name] = _build_process_status_entry(
            program, restart_counts.get(program.name, RestartCount()), exit_description, paths
        )
    broker = processes.pop(BROKER, None)
    return WorkersView(
        workers=tuple(
            build_unregistered_worker_view(process, "unknown")
            for _, process in sorted(processes.items())
        ),
        broker_pid=broker.pid if broker else 0,
        broker_uptime_ms=broker.uptime_ms if broker else 0,
        broker=broker,
    )


def _build_process_status_entry(
    program: SupervisedProgram, record: RestartCount, logged_exit: str, paths: Paths
) -> SupervisedProcessEntry:
    """Describe one process, preferring the watchdog's record to supervisord's log."""
    now_ms = boottime_ms()
    start = ProcessStartHistory(paths.home).load(program.name)
    backoff_ms = start.wait_ms(now_ms) if start and program.state in RUNNING_STATES else 0
    is_current_record = bool(program.pid) and program.pid == record.pid
    exited_at = record.ended_at if record.ended else None
    return SupervisedProcessEntry(
        program=program.name,
        pid=program.pid,
        state=WAITING if backoff_ms else program.state,
        restarts=record.restarts,
        exit_status=program.status,
        uptime_ms=max(0, now_ms - record.since_ms) if is_current_record else 0,
        last_exit=record.ended if is_current_record and record.ended else logged_exit,
        last_exit_at=UnixSeconds(exited_at) if exited_at is not None else None,
        next_start_ms=backoff_ms or None,
        ends=start.count_consecutive_early_exits(now_ms) if start is not None else 0,
    )


def list_down_processes(view: WorkersView) -> tuple[str, ...]:
    """Return the names of the processes that are down, with the broker first."""
    broker = [view.broker.program] if view.broker and view.broker.state in DOWN_STATES else []
    down = (worker for worker in view.workers if _is_worker_down(worker))
    return (*broker, *(worker.instance for worker in down))


def _is_worker_down(worker: WorkerView) -> bool:
    """Return whether a worker is stopped, dead or crash-looping."""
    return (
        worker.supervisor in DOWN_STATES
        or worker.liveness == "dead"
        or worker.ends >= CRASH_LOOP_EXITS
    )

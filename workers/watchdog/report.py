"""Builds the watchdog's process report: uptime, restarts, and the reason for the last exit.

supervisord forgets an exit as soon as the next process starts, and it never knows why the watchdog
killed one. Both are recorded here for each program. This module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping

import msgspec

from broker.common.runtime.exit_history import ProcessExit
from broker.common.runtime.restart_backoff import ProcessStartRecord
from broker.common.units import Millis, UnixSeconds
from broker.wire.processes.watchdog import SupervisedProcessEntry
from workers.watchdog import restart_rules

UNKNOWN_EXIT = "exit status unknown"
BACKOFF = "BACKOFF"


class ExitRecord(msgspec.Struct, frozen=True):
    """How a program's process exited, and when the exit was noticed."""

    pid: int
    description: str
    at: UnixSeconds | None


def has_unrecorded_exit(
    row: restart_rules.ProcessInfo,
    instance: restart_rules.ProcessInstance | None,
    last_exit: ExitRecord | None,
) -> bool:
    """Return whether this instance has exited and the exit is not recorded yet."""
    if instance is None or not instance.pid:
        return row.pid == 0 and row.state not in restart_rules.RUNNING_STATES and last_exit is None
    return row.pid != instance.pid and (last_exit is None or last_exit.pid != instance.pid)


class ProcessSnapshot(msgspec.Struct, frozen=True):
    """Everything that one check knows about the node's processes.

    Attributes:
        rows: supervisord's process table.
        instances: The current PID and restart count of each program.
        exits: The last exit of each program.
        repairs: The restart schedule of FATAL programs.
        starts: The start records of recently started programs.
        registered_pids: The PIDs that have registered with a broker.
    """

    rows: tuple[restart_rules.ProcessInfo, ...]
    instances: Mapping[str, restart_rules.ProcessInstance]
    exits: Mapping[str, ExitRecord]
    repairs: Mapping[str, restart_rules.FatalRestartSchedule] = msgspec.field(default_factory=dict)
    starts: Mapping[str, ProcessStartRecord] = msgspec.field(default_factory=dict)
    registered_pids: Collection[int] = ()

    def build_report(self, now_ms: Millis) -> tuple[SupervisedProcessEntry, ...]:
        """Build the report for the broker."""
        return tuple(self._build_process_report_entry(row, now_ms) for row in self.rows)

    def _build_process_report_entry(
        self, row: restart_rules.ProcessInfo, now_ms: Millis
    ) -> SupervisedProcessEntry:
        instance = self.instances[row.program]
        last_exit = self.exits.get(row.program)
        start = self.starts.get(row.program)
        repair = self.repairs.get(row.program)
        backoff_ms = (
            start.wait_ms(now_ms) if start and row.state in restart_rules.RUNNING_STATES else 0
        )
        next_start_ms = backoff_ms or None
        if repair is not None and row.state == "FATAL":
            next_start_ms = max(0, repair.due_ms - now_ms)
        exit_count = start.count_consecutive_early_exits(now_ms) if start is not None else 0
        # Count uptime from the end of the startup backoff, so that the process does not look late.
        started_ms = (
            max(instance.since_ms, start.due_ms) if start is not None else instance.since_ms
        )
        repeat_note = (
            f", {exit_count} times in a row" if exit_count > 1 and last_exit is not None else ""
        )
        return SupervisedProcessEntry(
            program=row.program,
            pid=row.pid,
            state=BACKOFF if backoff_ms else row.state,
            restarts=instance.restarts,
            exit_status=row.exit_status,
            uptime_ms=max(0, now_ms - started_ms) if row.pid else 0,
            last_exit=last_exit.description + repeat_note if last_exit is not None else "",
            last_exit_at=last_exit.at if last_exit is not None else None,
            next_start_ms=next_start_ms,
            ends=exit_count,
            greeted=row.pid in self.registered_pids,
        )


def update_process_exit_records(
    exits: Mapping[str, ExitRecord],
    exited: Iterable[tuple[str, int]],
    logged: Mapping[str, ProcessExit],
    killed: Mapping[int, str],
    now: UnixSeconds,
) -> dict[str, ExitRecord]:
    """Return the exit records, updated with the newly exited processes.

    Args:
        exits: The existing records.
        exited: (program, PID) pairs. The PID is 0 if the process exited before the first check.
        logged: The exits in supervisord's log, by program.
        killed: The watchdog's reasons for killing processes, by PID.
        now: When the exits were noticed.
    """
    updated = dict(exits)
    for program, pid in exited:
        logged_exit = logged.get(program)
        reason = killed.get(pid) or (logged_exit.words if logged_exit else UNKNOWN_EXIT)
        updated[program] = ExitRecord(pid, reason, now if pid else None)
    return updated

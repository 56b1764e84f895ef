"""Sans-IO watchdog logic: counts restarts and decides which processes to kill or start.

The inputs are supervisord's process table, the broker's reports and the current time. Three rules
protect healthy processes:

1. A process is killed only while supervisord lists that PID as running that program. A program that
   is being stopped is left alone.
2. A missed heartbeat must be confirmed by a second check.
3. Time during which the watchdog itself was not running does not count against other processes.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from broker.common.units import Millis, compute_backoff_ms
from broker.wire.cluster.failover import StepDown
from broker.wire.processes.watchdog import (
    KEY_HOLDER_GROUPS,
    ON_DEMAND_GROUPS,
    OverdueProcess,
    PendingProcessRestart,
)

RUNNING_STATES = ("STARTING", "RUNNING")
STOPPED_STATES = ("STOPPED", "EXITED", "FATAL")
"""States from which supervisord does not start a program by itself."""
CONFIRM_MS = 500
"""A worker must be overdue in two checks at least this far apart."""

BOOT = Millis(0)
IDLE_INTERVAL_MS_MAX = 5000
"""Longest interval between reports to the broker."""
STALL_MS = IDLE_INTERVAL_MS_MAX + 2000
"""After a gap this long between its own checks, the watchdog restarts its timers."""

REPAIR_MS_MIN = 1000
REPAIR_MS_MAX = 60_000
STABLE_MS = 60_000
"""A restarted program's backoff is reset after it has run for this long."""


class ProcessInfo(msgspec.Struct, frozen=True):
    """One process in supervisord's table. `pid` is 0 if it is not running."""

    program: str
    group: str
    pid: int
    state: str
    exit_status: int
    is_dormant: bool = False

    @property
    def qualified_name(self) -> str:
        """The `group:program` name used in XML-RPC calls."""
        return f"{self.group}:{self.program}"


class ProcessInstance(msgspec.Struct, frozen=True):
    """A program's current PID, the time it was first seen, and the program's restart count."""

    pid: int = 0
    restarts: int = 0
    since_ms: Millis = BOOT

    def observe(self, pid: int, now_ms: Millis = BOOT) -> ProcessInstance:
        """Return the updated record after seeing `pid` in the table. A new PID is a restart."""
        if pid in (0, self.pid):
            return self
        return ProcessInstance(pid, self.restarts + 1 if self.pid else self.restarts, now_ms)


def update_restart_counts(
    instances: Mapping[str, ProcessInstance], rows: Iterable[ProcessInfo], now_ms: Millis = BOOT
) -> dict[str, ProcessInstance]:
    """Return the updated instance records. Programs no longer in the table are dropped."""
    return {
        row.program: instances.get(row.program, ProcessInstance()).observe(row.pid, now_ms)
        for row in rows
    }


class FatalRestartSchedule(msgspec.Struct, frozen=True):
    """The restart attempts for a FATAL program, and when the next one is due."""

    attempts: int
    due_ms: Millis
    last_ms: Millis | None = None


def plan_restarts_of_fatal_programs(
    repairs: Mapping[str, FatalRestartSchedule], rows: Iterable[ProcessInfo], now_ms: Millis
) -> tuple[dict[str, FatalRestartSchedule], tuple[ProcessInfo, ...]]:
    """Return the updated restart schedule and the FATAL programs to start now.

    The delay doubles with each attempt, from one second to one minute. It is reset once the program
    has run for a minute.
    """
    plan: dict[str, FatalRestartSchedule] = {}
    starts = []
    for row in rows:
        retry = repairs.get(row.program)
        if row.state == "FATAL":
            retry = retry or FatalRestartSchedule(0, Millis(now_ms + REPAIR_MS_MIN))
            if now_ms >= retry.due_ms:
                starts.append(row)
                retry = _schedule_next_restart_attempt(retry, now_ms)
        if retry is not None and not _has_stayed_up_since_restart(retry, row, now_ms):
            plan[row.program] = retry
    return plan, tuple(starts)


def _schedule_next_restart_attempt(
    retry: FatalRestartSchedule, now_ms: Millis
) -> FatalRestartSchedule:
    attempts = retry.attempts + 1
    wait_ms = compute_backoff_ms(attempts, REPAIR_MS_MIN, REPAIR_MS_MAX)
    return FatalRestartSchedule(attempts, Millis(now_ms + wait_ms), now_ms)


def _has_stayed_up_since_restart(
    retry: FatalRestartSchedule, row: ProcessInfo, now_ms: Millis
) -> bool:
    since_ms = retry.due_ms if retry.last_ms is None else retry.last_ms
    return row.state == "RUNNING" and now_ms - since_ms >= STABLE_MS


def has_pending_process_state_change(events: Iterable[str], rows: Iterable[ProcessInfo]) -> bool:
    """Return whether supervisord has a process state change pending.

    TICK events, which older configuration files subscribe to, do not count.
    """
    return any(not name.startswith("TICK") for name in events) or any(
        row.state != "RUNNING" and row.state not in STOPPED_STATES for row in rows
    )


SHUTDOWN_EVENT = "SUPERVISOR_STATE_CHANGE_STOPPING"
STEP_DOWN_TIMEOUT_MS = 1000
"""How long to retry the step-down request during shutdown, in case the broker is restarting."""


class StepDownOnShutdownRequest(msgspec.Struct, frozen=True):
    """A best-effort request that the primary step down before the node shuts down.

    The broker rejects it harmlessly if this node is not the primary or no standby is ready.
    `until_ms` is None unless the node is shutting down.
    """

    until_ms: Millis | None = None
    is_sent: bool = False

    def begin(self, now_ms: Millis) -> StepDownOnShutdownRequest:
        """Start the deadline for the request. Calling this again has no effect."""
        return (
            self
            if self.until_ms is not None
            else StepDownOnShutdownRequest(Millis(now_ms + STEP_DOWN_TIMEOUT_MS))
        )

    def get_time_left_to_send_ms(self, now_ms: Millis) -> int:
        """Return how much longer to try, or 0 if there is nothing to send."""
        return 0 if self.until_ms is None or self.is_sent else max(0, self.until_ms - now_ms)

    def mark_sent(self) -> StepDownOnShutdownRequest:
        return replace(self, is_sent=True)


def build_step_down_request() -> StepDown:
    """Build the step-down request that is sent when the node shuts down."""
    return StepDown(operator="pool stop", closing=True)


Suspects = Mapping[tuple[str, int, str], Millis]
"""Maps each overdue worker (instance, PID, boot ID) to the time it was first reported."""


def update_suspected_hung_workers(
    suspects: Suspects, overdue: Iterable[OverdueProcess], now_ms: Millis
) -> tuple[dict[tuple[str, int, str], Millis], tuple[OverdueProcess, ...]]:
    """Update the suspected workers from the broker's list of missed heartbeats.

    Return the new suspects, and the workers that have been overdue for `CONFIRM_MS`.
    """
    current: dict[tuple[str, int, str], Millis] = {}
    confirmed = []
    for worker in overdue:
        key = (worker.instance, worker.pid, worker.boot_id)
        current[key] = suspects.get(key, now_ms)
        if now_ms - current[key] >= CONFIRM_MS:
            confirmed.append(worker)
    return current, tuple(confirmed)


def select_processes_to_kill(
    confirmed: Iterable[OverdueProcess], rows: Sequence[ProcessInfo]
) -> tuple[ProcessInfo, ...]:
    """Return the processes to kill: same program and PID, and not already being stopped."""
    targets = {(worker.instance, worker.pid) for worker in confirmed}
    return tuple(
        row
        for row in rows
        if (row.program, row.pid) in targets and row.pid and row.state in RUNNING_STATES
    )


STOP_MS = 12_000
"""Slightly longer than supervisord's own `stopwaitsecs`."""


class RestartPlan(msgspec.Struct, frozen=True):
    """The next actions for the restarts that an operator requested.

    Attributes:
        signaled: When each PID was sent SIGTERM.
        to_terminate: Processes to send SIGTERM now.
        to_kill: Processes that did not exit in time.
        to_start: Stopped programs that supervisord would not start by itself.
    """

    signaled: Mapping[int, Millis]
    to_terminate: tuple[ProcessInfo, ...] = ()
    to_kill: tuple[ProcessInfo, ...] = ()
    to_start: tuple[ProcessInfo, ...] = ()


def plan_operator_requested_restarts(
    signaled: Mapping[int, Millis],
    requests: Iterable[PendingProcessRestart],
    rows: Sequence[ProcessInfo],
    now_ms: Millis,
) -> RestartPlan:
    """Plan the requested restarts that still match a process in the table.

    Args:
        signaled: `RestartPlan.signaled` from the previous call.
        requests: The broker's restart requests. It repeats each one until a new process runs.
        rows: supervisord's process table.
        now_ms: The boot clock.
    """
    targets = {(request.program, request.pid) for request in requests}
    matching = [row for row in rows if (row.program, row.pid) in targets]
    running = [row for row in matching if row.pid and row.state in RUNNING_STATES]
    since = {row.pid: signaled.get(row.pid, now_ms) for row in running}
    return RestartPlan(
        signaled=since,
        to_terminate=tuple(row for row in running if row.pid not in signaled),
        to_kill=tuple(row for row in running if now_ms - since[row.pid] >= STOP_MS),
        to_start=tuple(row for row in matching if not row.pid and row.state in STOPPED_STATES),
    )


class ProcessGroupChanges(msgspec.Struct, frozen=True):
    """Processes to stop or start, and groups to remove from or add to supervisord."""

    to_stop: tuple[ProcessInfo, ...] = ()
    to_remove: tuple[str, ...] = ()
    to_add: tuple[str, ...] = ()
    to_start: tuple[ProcessInfo, ...] = ()


def plan_supervisord_group_changes(
    rows: Sequence[ProcessInfo],
    unknown: Collection[str],
    *,
    keyless: bool,
    needs_validator: bool = True,
    stopped: Collection[str] = (),
    needed: Collection[str] = (),
    unneeded: Collection[str] = (),
) -> ProcessGroupChanges:
    """Plan which supervisord groups to add, start, stop or remove.

    Only CA key holders run `KEY_HOLDER_GROUPS`, and `ON_DEMAND_GROUPS` start only if they are
    needed. Removal takes two steps, because supervisord cannot remove a group that has a running
    process. Groups in `unknown` are missing from its configuration and are not added. `stopped`
    names the programs that the watchdog has stopped; a nomination between the two steps starts them
    again.
    """
    unwanted = {*unneeded, *(KEY_HOLDER_GROUPS if keyless else ())}
    on_demand = {*needed, *(("validator",) if needs_validator else ())}
    wanted = _list_wanted_groups(on_demand, unwanted)
    present = {*unknown, *(row.group for row in rows)}
    surplus = _select_surplus(rows, wanted, unwanted)
    return ProcessGroupChanges(
        to_add=tuple(name for name in wanted if name not in present),
        to_start=_select_startable(rows, wanted, stopped),
        to_stop=tuple(row for row in surplus if row.state in RUNNING_STATES),
        to_remove=_list_stopped_groups(surplus),
    )


def _list_wanted_groups(on_demand: Collection[str], unwanted: Collection[str]) -> list[str]:
    return [
        name
        for name in dict.fromkeys((*KEY_HOLDER_GROUPS, *ON_DEMAND_GROUPS))
        if name not in unwanted and (name in on_demand or name not in ON_DEMAND_GROUPS)
    ]


def _select_surplus(
    rows: Sequence[ProcessInfo], wanted: Collection[str], unwanted: Collection[str]
) -> list[ProcessInfo]:
    return [r for r in rows if r.group in unwanted or (r.is_dormant and r.group not in wanted)]


def _select_startable(
    rows: Sequence[ProcessInfo], wanted: Collection[str], stopped: Collection[str]
) -> tuple[ProcessInfo, ...]:
    idle = (r for r in rows if r.is_dormant or (r.program in stopped and r.state in STOPPED_STATES))
    return tuple(row for row in idle if row.group in wanted)


def _list_stopped_groups(rows: Sequence[ProcessInfo]) -> tuple[str, ...]:
    """Return the groups in which all of these processes have stopped."""
    busy = {row.group for row in rows if row.state not in STOPPED_STATES}
    return tuple(sorted({row.group for row in rows} - busy))

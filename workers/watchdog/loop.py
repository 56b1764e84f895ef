"""Watchdog loop: read and report the process table, kill hung processes, restart FATAL ones.

While all processes run and respond, it only repeats its last report, to check that the broker is
alive. An event from supervisord or the broker makes it check every second again.
"""

import contextlib
import os
import signal
from collections.abc import Callable, Mapping

import msgspec
import zmq

from broker.client import BrokerClient, Subscription
from broker.client.protocol import align_deadline_ms
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import MeshError, UnavailableError
from broker.common.runtime.exit_codes import Exit
from broker.common.runtime.exit_history import read_last_exit_of_each_process
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.runtime.paths import Paths
from broker.common.runtime.restart_backoff import STABLE_AFTER_MS, WAIT_MS_MAX, ProcessStartHistory
from broker.common.runtime.signals import StopSignal
from broker.common.units import Millis
from broker.wire.events import RoleChanged, RosterSyncRequested, WorkAvailable
from broker.wire.messages import ReplyEnvelope
from broker.wire.processes.liveness import WorkerHeartbeat
from broker.wire.processes.watchdog import (
    OverdueProcessesView,
    PendingProcessRestart,
    ReportProcesses,
    SupervisedProcessEntry,
)
from workers.shared.loop import RELEASE_MISMATCH
from workers.watchdog import report, restart_rules, supervisor_client
from workers.watchdog.broker_liveness import BrokerLiveness
from workers.watchdog.cpu_activity import read_activity
from workers.watchdog.exit_watcher import ProcessExitWatcher
from workers.watchdog.restart_counts import RestartCountStore
from workers.watchdog.supervisord_event_listener import EventListener
from workers.watchdog.supervisord_wakeup import SupervisorWakeupThread

CHECK_INTERVAL_MS = 1000
"""Interval between reads of the process table while the watchdog is busy."""
BUSY_MS = 20_000
"""How long it stays busy after an event. Workers have 15 s to register with a new broker."""
IDLE_READ_INTERVAL_MS = 60_000
WAKE_EVENTS = (WorkAvailable, RoleChanged, RosterSyncRequested)
"""Events after which the broker's reply to a report may have changed."""

STARTUP_WINDOW_MS = STABLE_AFTER_MS + WAIT_MS_MAX
"""A process older than this can no longer be in its startup backoff."""

POLL_TIMEOUT_MS = 250
MAX_SILENCE_MS = 10_000
KILLED_UNRESPONSIVE = "killed: unresponsive for"


class WatchdogState(msgspec.Struct):
    """The watchdog's state between iterations."""

    instances: dict[str, restart_rules.ProcessInstance]
    exits: dict[str, report.ExitRecord] = msgspec.field(default_factory=dict)
    kill_reasons: dict[int, str] = msgspec.field(default_factory=dict)
    registered_pids: frozenset[int] = frozenset()
    rows: tuple[restart_rules.ProcessInfo, ...] = ()
    reported: tuple[SupervisedProcessEntry, ...] = ()
    repairs: dict[str, restart_rules.FatalRestartSchedule] = msgspec.field(default_factory=dict)
    suspects: restart_rules.Suspects = msgspec.field(default_factory=dict)
    signaled: Mapping[int, Millis] = msgspec.field(default_factory=dict)
    broker: BrokerLiveness = msgspec.field(default_factory=BrokerLiveness)
    would_lock: bool = False
    checked_ms: Millis = restart_rules.BOOT
    read_ms: Millis = restart_rules.BOOT
    busy_until_ms: Millis = restart_rules.BOOT
    lenient_until_ms: Millis = restart_rules.BOOT
    is_heartbeat_due: bool = True
    hand_over: restart_rules.StepDownOnShutdownRequest = msgspec.field(
        default_factory=restart_rules.StepDownOnShutdownRequest
    )
    progress: int = 0
    stopping: bool = False
    unknown_groups: set[str] = msgspec.field(default_factory=set)
    stopped_programs: set[str] = msgspec.field(default_factory=set)
    table_error: str = ""


class Watchdog:
    """Applies the decisions of `restart_rules` through supervisord, the broker and signals."""

    def __init__(
        self,
        client: BrokerClient,
        supervisor: supervisor_client.SupervisorClient,
        paths: Paths,
        dead_after_ms: int,
    ) -> None:
        self._client = client
        self._supervisor = supervisor
        self._paths = paths
        self._counts = RestartCountStore(paths.run)
        self._dead_after_ms = dead_after_ms
        self.state = WatchdogState(*self._counts.load())

    def descriptors(self) -> tuple[zmq.Socket[bytes], ...]:
        """Return the broker sockets to poll."""
        return self._client.descriptors()

    def is_broker_release_incompatible(self) -> bool:
        """Return whether the broker runs an incompatible release, so this process must restart."""
        return self._client.is_outdated()

    def run_iteration(self, now_ms: Millis, *, hinted: bool) -> None:
        """Run one iteration. `hinted` means that supervisord just reported a change."""
        state = self.state
        self._ask_broker_to_step_down(now_ms)
        if state.checked_ms and now_ms - state.checked_ms > restart_rules.STALL_MS:
            # After a system suspend, each worker first sleeps out the rest of its poll timeout.
            state.lenient_until_ms = Millis(now_ms + restart_rules.STALL_MS)
        for answer in self._client.collect():
            self._handle_broker_reply(answer, now_ms)
        is_registered = self._client.keep_registered()
        if hinted or not is_registered:
            self.start_frequent_checks(now_ms)
        if hinted or now_ms >= self._get_next_process_check_time_ms(now_ms):
            self._report_processes_and_restart_fatal(
                now_ms, must_read=self._needs_frequent_checks(now_ms)
            )
            self._client.note_round(boottime_ms() - now_ms)
            state.checked_ms = now_ms
            state.is_heartbeat_due = True
        if is_registered and state.is_heartbeat_due:
            self._send_heartbeat(now_ms)
        if not state.stopping:
            self._kill_broker_if_hung(now_ms)

    def start_frequent_checks(self, now_ms: Millis) -> None:
        """Check every `CHECK_INTERVAL_MS` for the next `BUSY_MS`."""
        self.state.busy_until_ms = Millis(now_ms + BUSY_MS)

    def get_poll_timeout_ms(self, now_ms: Millis) -> int:
        """Return how long to wait for an event before the next iteration."""
        left_ms = max(0, self._get_next_process_check_time_ms(now_ms) - now_ms)
        return min(left_ms, POLL_TIMEOUT_MS) if self._needs_frequent_checks(now_ms) else left_ms

    def _needs_frequent_checks(self, now_ms: Millis) -> bool:
        state = self.state
        return bool(
            now_ms < state.busy_until_ms
            or (self._client.heard_ms or 0) < state.checked_ms
            or state.repairs
            or state.suspects
            or state.signaled
            or state.table_error
            or any(line.next_start_ms for line in state.reported)
            or restart_rules.has_pending_process_state_change((), state.rows)
        )

    def _get_next_process_check_time_ms(self, now_ms: Millis) -> int:
        if self._needs_frequent_checks(now_ms):
            return self.state.checked_ms + min(CHECK_INTERVAL_MS, self._client.beat_every_ms)
        return self._get_idle_check_time_ms()

    def _get_idle_check_time_ms(self) -> int:
        every_ms = min(restart_rules.IDLE_INTERVAL_MS_MAX, self._client.beat_every_ms)
        return align_deadline_ms(self.state.checked_ms + every_ms, every_ms)

    def handle_supervisord_shutdown(self, now_ms: Millis) -> None:
        """Handle supervisord's shutdown by asking the broker to hand over to a standby."""
        if self.state.hand_over.until_ms is None:
            log(EventName.SUPERVISOR_STATE_CHANGED, program="supervisord", state="STOPPING")
        self.state.hand_over = self.state.hand_over.begin(now_ms)
        self._ask_broker_to_step_down(now_ms)

    def _ask_broker_to_step_down(self, now_ms: Millis) -> None:
        """Send the step-down request once, without waiting for the reply."""
        step_down = self.state.hand_over
        left_ms = step_down.get_time_left_to_send_ms(now_ms)
        if (
            left_ms
            and self._client.post(restart_rules.build_step_down_request(), timeout_ms=left_ms)
            is not None
        ):
            self.state.hand_over = step_down.mark_sent()

    def _report_processes_and_restart_fatal(self, now_ms: Millis, *, must_read: bool) -> None:
        """Read the process table, report it to the broker, and restart FATAL programs."""
        state = self.state
        if must_read or now_ms - state.read_ms >= IDLE_READ_INTERVAL_MS:
            if not self._read_process_table():
                return
            state.read_ms = now_ms
        self._record_process_exit_reasons()
        instances = restart_rules.update_restart_counts(state.instances, state.rows, now_ms)
        _log_restarts(state.instances, instances, state.exits)
        state.instances = instances
        self._counts.save(instances, state.exits)
        state.repairs, starts = restart_rules.plan_restarts_of_fatal_programs(
            state.repairs, state.rows, now_ms
        )
        state.reported = self._build_process_snapshot(now_ms).build_report(now_ms)
        self._client.post(ReportProcesses(processes=state.reported), timeout_ms=CHECK_INTERVAL_MS)
        for row in starts:
            self._restart_fatal_program(row)

    def _record_process_exit_reasons(self) -> None:
        """Record the exit reasons from supervisord's log, which is read only after an exit."""
        state = self.state
        exited = [
            (row.program, instance.pid if instance else 0)
            for row in state.rows
            for instance in (state.instances.get(row.program),)
            if report.has_unrecorded_exit(row, instance, state.exits.get(row.program))
        ]
        if exited:
            logged = read_last_exit_of_each_process(self._paths.log / "supervisord.log")
            state.exits = report.update_process_exit_records(
                state.exits, exited, logged, state.kill_reasons, wall_clock_s()
            )
            for _, pid in exited:
                state.kill_reasons.pop(pid, None)

    def _build_process_snapshot(self, now_ms: Millis) -> report.ProcessSnapshot:
        state = self.state
        starts = ProcessStartHistory(self._paths.home)
        recently_started = (
            row.program
            for row in state.rows
            if now_ms - state.instances[row.program].since_ms < STARTUP_WINDOW_MS
        )
        start_records = {
            name: start for name in recently_started if (start := starts.load(name)) is not None
        }
        return report.ProcessSnapshot(
            tuple(row for row in state.rows if not row.is_dormant and not self._is_retired(row)),
            state.instances,
            state.exits,
            state.repairs,
            start_records,
            state.registered_pids,
        )

    def _is_retired(self, row: restart_rules.ProcessInfo) -> bool:
        """Return whether the watchdog stopped a program that is not needed, which is no fault."""
        is_running = row.state in restart_rules.RUNNING_STATES
        return row.program in self.state.stopped_programs and not is_running

    def _read_process_table(self) -> bool:
        state = self.state
        try:
            state.rows = self._supervisor.list_processes()
        except supervisor_client.SupervisorStoppingError:
            state.stopping = True
            return False
        except UnavailableError as error:
            if error.detail != state.table_error:
                log(EventName.ROUND_FAILED, detail=error.detail)
            state.table_error = error.detail
            return False
        state.stopping = False
        state.table_error = ""
        return True

    def _restart_fatal_program(self, row: restart_rules.ProcessInfo) -> None:
        attempts = self.state.repairs[row.program].attempts
        log(EventName.SUPERVISOR_STATE_CHANGED, program=row.program, state="FATAL", start=attempts)
        self._call_supervisord_and_log_errors(self._supervisor.start, row)

    def _call_supervisord_and_log_errors[T](self, action: Callable[[T], None], target: T) -> None:
        try:
            action(target)
        except MeshError as error:
            name = target.program if isinstance(target, restart_rules.ProcessInfo) else str(target)
            log(EventName.ROUND_FAILED, program=name, detail=error.detail)

    def _handle_broker_reply(self, answer: ReplyEnvelope, now_ms: Millis) -> None:
        if not isinstance(answer.reply, OverdueProcessesView):
            return
        state = self.state
        state.would_lock = answer.reply.restart_locks_ca
        state.registered_pids = self._get_pids_registered_with_broker(answer.reply.greeted)
        overdue = answer.reply.overdue if now_ms >= state.lenient_until_ms else ()
        state.suspects, confirmed = restart_rules.update_suspected_hung_workers(
            state.suspects, overdue, now_ms
        )
        if confirmed and self._read_process_table():
            for row in restart_rules.select_processes_to_kill(confirmed, state.rows):
                self._kill_process_group(
                    row, next(worker.silent_ms for worker in confirmed if worker.pid == row.pid)
                )
        requests = answer.reply.restarts
        if (requests or state.signaled) and self._read_process_table():
            self._advance_requested_restarts(requests, now_ms)
        if not state.stopping:
            self._add_or_remove_ca_only_programs(answer.reply)

    def _get_pids_registered_with_broker(self, pids: tuple[int, ...]) -> frozenset[int]:
        """Return the PIDs of the running processes that have ever registered with a broker."""
        return (self.state.registered_pids | set(pids)) & {row.pid for row in self.state.rows}

    def _advance_requested_restarts(
        self, requests: tuple[PendingProcessRestart, ...], now_ms: Millis
    ) -> None:
        """Take the next step of each restart that an operator requested."""
        state = self.state
        plan = restart_rules.plan_operator_requested_restarts(
            state.signaled, requests, state.rows, now_ms
        )
        state.signaled = plan.signaled
        operators = {request.program: request.operator for request in requests}
        for row in (*plan.to_terminate, *plan.to_start):
            # An explicit restart skips the backoff from earlier crashes.
            ProcessStartHistory(self._paths.home).reset_backoff(row.program)
            if row.pid:
                state.kill_reasons[row.pid] = f"restart requested by {operators[row.program]}"
            self._call_supervisord_and_log_errors(
                self._supervisor.terminate if row.pid else self._supervisor.start, row
            )
        for row in plan.to_kill:
            self._kill_process_group(row, now_ms - plan.signaled[row.pid])
            state.kill_reasons[row.pid] = (
                f"killed: did not exit when {operators[row.program]} requested a restart"
            )

    def _add_or_remove_ca_only_programs(self, view: OverdueProcessesView) -> None:
        """Add or remove the supervisord programs that depend on the node's role and settings."""
        state = self.state

        def plan_changes() -> restart_rules.ProcessGroupChanges:
            return restart_rules.plan_supervisord_group_changes(
                state.rows,
                state.unknown_groups,
                keyless=view.keyless,
                needs_validator=view.needs_validator,
                stopped=state.stopped_programs,
                needed=view.needed,
                unneeded=view.unneeded,
            )

        if view.keyless:
            state.unknown_groups.clear()  # `certmesh up` may rewrite the configuration
        if plan_changes() == restart_rules.ProcessGroupChanges() or not self._read_process_table():
            return
        plan = plan_changes()
        state.stopped_programs &= {row.program for row in state.rows if row not in plan.to_start}
        state.stopped_programs |= {row.program for row in plan.to_stop}
        for row in plan.to_stop:
            log(EventName.SUPERVISOR_STATE_CHANGED, program=row.program, state="NOT NEEDED")
            self._call_supervisord_and_log_errors(self._supervisor.stop, row)
        for row in plan.to_start:
            self._call_supervisord_and_log_errors(self._supervisor.start, row)
        for group in plan.to_remove:
            self._call_supervisord_and_log_errors(self._supervisor.remove_group, group)
        for group in plan.to_add:
            self._call_supervisord_and_log_errors(self._add_process_group, group)

    def _add_process_group(self, group: str) -> None:
        try:
            self._supervisor.add_group(group)
        except supervisor_client.UnknownProgramError:
            # An operator left it out of a custom configuration.
            self.state.unknown_groups.add(group)

    def _kill_broker_if_hung(self, now_ms: Millis) -> None:
        state = self.state
        # Use the reported state, so that a broker in its startup backoff is not treated as hung.
        brokers = (line for line in state.reported if line.program == "broker")
        pid = next((line.pid for line in brokers if line.state in restart_rules.RUNNING_STATES), 0)
        heard_ms = self._client.heard_ms
        is_silent = state.broker.is_waiting and (heard_ms or 0) <= state.broker.since_ms
        activity = read_activity(pid) if pid and is_silent else None
        state.broker = state.broker.observe(pid, state.checked_ms, heard_ms, now_ms, activity)
        is_hung = state.broker.is_hung(now_ms, self._dead_after_ms, would_lock=state.would_lock)
        if not is_hung or not self._read_process_table():
            return
        for row in state.rows:
            if (
                row.program == "broker"
                and row.pid == pid
                and row.state in restart_rules.RUNNING_STATES
            ):
                self._kill_process_group(row, now_ms - state.broker.since_ms)
        state.broker = BrokerLiveness()

    def _kill_process_group(self, row: restart_rules.ProcessInfo, silent_ms: int) -> None:
        """Kill the whole process group, so that a hung hook does not outlive its worker."""
        log(EventName.WORKER_KILLED, program=row.program, victim=row.pid, silent_ms=silent_ms)
        self.state.kill_reasons[row.pid] = f"{KILLED_UNRESPONSIVE} {silent_ms / 1000:.1f} s"
        with contextlib.suppress(ProcessLookupError):
            if os.getpgid(row.pid) == row.pid:
                os.killpg(row.pid, signal.SIGKILL)
            else:
                os.kill(row.pid, signal.SIGKILL)

    def _send_heartbeat(self, now_ms: Millis) -> None:
        state = self.state
        state.progress += 1
        beat = WorkerHeartbeat(
            progress=state.progress,
            within_ms=MAX_SILENCE_MS,
            last_success_at=wall_clock_s(),
            last_error=state.table_error[:1024],
            # An earlier check is canceled if the broker answers the report that was just sent.
            next_run_ms=max(0, self._get_idle_check_time_ms() - now_ms),
        )
        state.is_heartbeat_due = not self._client.beat(beat)


def run_watchdog(watchdog: Watchdog, client: BrokerClient, broker_events: Subscription) -> int:
    """Run as supervisord's event listener until stopped, and return the exit status.

    Standard output carries the protocol, so nothing else may write to it. The ticker writes to
    standard error.
    """
    channel = os.dup(1)
    os.dup2(2, 1)
    ticker = SupervisorWakeupThread(2)
    ticker.start()
    with StopSignal() as stop:
        _run_until_stopped(stop, watchdog, EventListener(0, channel), broker_events, ticker)
        stop_requested = stop.requested()
    log(EventName.PROCESS_STOPPING, reason="stop requested" if stop_requested else RELEASE_MISMATCH)
    client.goodbye("stopping")
    return Exit.OK if stop_requested else Exit.TEMPORARY


def _run_until_stopped(
    stop: StopSignal,
    watchdog: Watchdog,
    listener: EventListener,
    broker_events: Subscription,
    ticker: SupervisorWakeupThread,
) -> None:
    poller = zmq.Poller()
    for item in (*watchdog.descriptors(), broker_events.socket, listener.source, stop.fileno()):
        poller.register(item, zmq.POLLIN)
    exit_watcher = ProcessExitWatcher(poller)
    listener.send_ready()
    log(EventName.PROCESS_READY)
    while not stop.requested() and not watchdog.is_broker_release_incompatible():
        ready = dict(poller.poll(watchdog.get_poll_timeout_ms(boottime_ms())))
        while broker_events.socket in ready and broker_events.receive() is not None:
            watchdog.start_frequent_checks(boottime_ms())
        events = listener.read_events() if listener.source in ready else ()
        names = [event.name for event in events]
        state = watchdog.state
        in_transition = state.stopping or restart_rules.has_pending_process_state_change(
            names, state.rows
        )
        if (
            exit_watcher.record_exited_processes(ready)
            or exit_watcher.is_unsupported
            or in_transition
        ):
            ticker.start_wakeup_burst()
            watchdog.start_frequent_checks(boottime_ms())
        if restart_rules.SHUTDOWN_EVENT in names:
            watchdog.handle_supervisord_shutdown(boottime_ms())
        watchdog.run_iteration(boottime_ms(), hinted=bool(events))
        exit_watcher.set_watched_pids(row.pid for row in watchdog.state.rows if row.pid)
        ticker.record_main_loop_progress()
    exit_watcher.close()


def _log_restarts(
    before: dict[str, restart_rules.ProcessInstance],
    after: dict[str, restart_rules.ProcessInstance],
    exits: dict[str, report.ExitRecord],
) -> None:
    for program, instance in after.items():
        if instance.restarts > before.get(program, restart_rules.ProcessInstance()).restarts:
            last_exit = exits.get(program)
            log(
                EventName.WORKER_RESTARTED,
                program=program,
                restarts=instance.restarts,
                started=instance.pid,
                ended=last_exit.description if last_exit is not None else "",
            )

"""Unit tests for the watchdog's decisions: counting restarts, killing and restarting."""

from itertools import pairwise

import pytest

from broker.common.units import Millis
from broker.wire.cluster.failover import StepDown
from broker.wire.processes.watchdog import KEY_HOLDER_GROUPS, OverdueProcess, PendingProcessRestart
from workers.watchdog.restart_rules import (
    CONFIRM_MS,
    REPAIR_MS_MAX,
    STABLE_MS,
    STEP_DOWN_TIMEOUT_MS,
    STOP_MS,
    FatalRestartSchedule,
    ProcessGroupChanges,
    ProcessInfo,
    ProcessInstance,
    RestartPlan,
    StepDownOnShutdownRequest,
    build_step_down_request,
    plan_operator_requested_restarts,
    plan_restarts_of_fatal_programs,
    plan_supervisord_group_changes,
    select_processes_to_kill,
    update_restart_counts,
    update_suspected_hung_workers,
)


def _make_process_info(
    program: str = "console", pid: int = 100, state: str = "RUNNING"
) -> ProcessInfo:
    return ProcessInfo(program=program, group=program, pid=pid, state=state, exit_status=0)


def _make_overdue_process(
    instance: str = "console", pid: int = 100, boot_id: str = "b1"
) -> OverdueProcess:
    return OverdueProcess(instance=instance, pid=pid, boot_id=boot_id, silent_ms=9000)


def _as_millis(value: int) -> Millis:
    return Millis(value)


# --- Counting restarts


def test_count_restarts_does_not_count_the_first_start() -> None:
    assert update_restart_counts({}, [_make_process_info(pid=100)]) == {
        "console": ProcessInstance(100, 0)
    }


def test_count_restarts_counts_each_new_pid_and_ignores_pid_zero() -> None:
    instances: dict[str, ProcessInstance] = {}
    for pid in (100, 100, 0, 101, 101, 0, 0, 102):
        instances = update_restart_counts(instances, [_make_process_info(pid=pid)])
    assert instances == {"console": ProcessInstance(102, 2)}


def test_count_restarts_drops_programs_removed_from_supervisord() -> None:
    instances = update_restart_counts({"old": ProcessInstance(7, 3)}, [_make_process_info()])
    assert set(instances) == {"console"}


# --- Killing overdue processes


def test_process_that_recovers_between_checks_is_not_confirmed_overdue() -> None:
    """After a system suspend, every process is briefly overdue."""
    suspects, confirmed = update_suspected_hung_workers(
        {}, [_make_overdue_process()], _as_millis(1000)
    )
    assert confirmed == ()
    suspects, confirmed = update_suspected_hung_workers(suspects, [], _as_millis(1000 + CONFIRM_MS))
    suspects, confirmed = update_suspected_hung_workers(
        suspects, [_make_overdue_process()], _as_millis(2000 + CONFIRM_MS)
    )
    assert confirmed == ()


def test_process_that_stays_overdue_for_the_confirmation_period_is_judged_hung() -> None:
    suspects, _ = update_suspected_hung_workers({}, [_make_overdue_process()], _as_millis(1000))
    suspects, confirmed = update_suspected_hung_workers(
        suspects, [_make_overdue_process()], _as_millis(1000 + CONFIRM_MS - 1)
    )
    assert confirmed == ()
    _, confirmed = update_suspected_hung_workers(
        suspects, [_make_overdue_process()], _as_millis(1000 + CONFIRM_MS)
    )
    assert confirmed == (_make_overdue_process(),)


def test_broker_restart_resets_the_timer_that_confirms_a_process_is_overdue() -> None:
    suspects, _ = update_suspected_hung_workers(
        {}, [_make_overdue_process(boot_id="b1")], _as_millis(0)
    )
    _, confirmed = update_suspected_hung_workers(
        suspects, [_make_overdue_process(boot_id="b2")], _as_millis(5000)
    )
    assert confirmed == ()


def test_process_is_killed_only_if_its_pid_matches_the_supervisord_program() -> None:
    """The pid may have been reused by another process."""
    rows = [_make_process_info("console", 100), _make_process_info("gateway", 200)]
    assert select_processes_to_kill([_make_overdue_process("console", 100)], rows) == (rows[0],)
    assert select_processes_to_kill([_make_overdue_process("console", 101)], rows) == ()
    assert select_processes_to_kill([_make_overdue_process("console", 200)], rows) == ()
    assert (
        select_processes_to_kill(
            [_make_overdue_process("console", 0)], [_make_process_info("console", 0, "RUNNING")]
        )
        == ()
    )


@pytest.mark.parametrize("state", ["STOPPING", "STOPPED", "EXITED", "BACKOFF", "FATAL", "UNKNOWN"])
def test_stopping_or_stopped_program_is_not_killed(state: str) -> None:
    assert (
        select_processes_to_kill([_make_overdue_process()], [_make_process_info(state=state)]) == ()
    )


def test_overdue_program_in_state_starting_is_killed() -> None:
    assert select_processes_to_kill(
        [_make_overdue_process()], [_make_process_info(state="STARTING")]
    )


# --- Restarting FATAL programs


def _simulate_fatal_restart_times(duration_ms: int) -> list[int]:
    """Return the times at which a program that always returns to FATAL is restarted."""
    retries: dict[str, FatalRestartSchedule] = {}
    moments = []
    for now in range(0, duration_ms, 100):
        retries, starts = plan_restarts_of_fatal_programs(
            retries, [_make_process_info(pid=0, state="FATAL")], _as_millis(now)
        )
        moments += [now for _ in starts]
    return moments


def test_fatal_program_is_restarted_with_exponential_backoff() -> None:
    """Bad settings must not cause a busy restart loop."""
    moments = _simulate_fatal_restart_times(400_000)
    gaps = [later - earlier for earlier, later in pairwise(moments)]
    assert moments[0] == 1000
    assert gaps[:5] == [2000, 4000, 8000, 16_000, 32_000]
    assert set(gaps[5:]) == {REPAIR_MS_MAX}


def test_only_fatal_programs_are_restarted() -> None:
    for state in ("STOPPED", "EXITED", "BACKOFF", "STOPPING"):
        assert plan_restarts_of_fatal_programs(
            {}, [_make_process_info(pid=0, state=state)], _as_millis(10_000)
        ) == (
            {},
            (),
        )


def test_restart_backoff_of_a_fatal_program_resets_only_once_it_runs_stably() -> None:
    before = {"console": FatalRestartSchedule(5, _as_millis(40_000), _as_millis(8000))}
    soon, _ = plan_restarts_of_fatal_programs(
        before, [_make_process_info()], _as_millis(8000 + STABLE_MS - 1)
    )
    assert soon == before
    settled, _ = plan_restarts_of_fatal_programs(
        before, [_make_process_info()], _as_millis(8000 + STABLE_MS)
    )
    assert settled == {}


# --- Stepping down at shutdown


def test_no_step_down_is_pending_before_shutdown_begins() -> None:
    assert StepDownOnShutdownRequest().get_time_left_to_send_ms(_as_millis(5)) == 0


def test_shutdown_step_down_has_one_deadline_and_is_sent_once() -> None:
    """Supervisord can announce its shutdown twice."""
    begun = StepDownOnShutdownRequest().begin(_as_millis(100))

    assert begun.get_time_left_to_send_ms(_as_millis(100)) == STEP_DOWN_TIMEOUT_MS
    assert begun.begin(_as_millis(600)) == begun
    assert begun.get_time_left_to_send_ms(_as_millis(100 + STEP_DOWN_TIMEOUT_MS)) == 0
    assert begun.mark_sent().get_time_left_to_send_ms(_as_millis(100)) == 0
    assert begun.mark_sent().begin(_as_millis(700)).get_time_left_to_send_ms(_as_millis(700)) == 0


def test_step_down_request_at_shutdown_sets_the_closing_flag() -> None:
    """With `closing`, the broker steps down only if a standby is ready to take over."""
    assert build_step_down_request() == StepDown(operator="pool stop", successor="", closing=True)


# --- Restarts requested by an operator


def test_requested_restart_sends_one_sigterm_and_sigkill_after_the_timeout() -> None:
    restarts, rows = (
        (PendingProcessRestart("console", 100, "ann"),),
        (_make_process_info(), _make_process_info("gateway", 101)),
    )
    first = plan_operator_requested_restarts({}, restarts, rows, _as_millis(1000))
    assert (first.to_terminate, first.to_kill) == ((rows[0],), ())
    later = plan_operator_requested_restarts(
        first.signaled, restarts, rows, _as_millis(1000 + STOP_MS - 1)
    )
    assert (later.to_terminate, later.to_kill) == ((), ())
    last = plan_operator_requested_restarts(
        later.signaled, restarts, rows, _as_millis(1000 + STOP_MS)
    )
    assert (last.to_terminate, last.to_kill) == ((), (rows[0],))
    assert plan_operator_requested_restarts(
        last.signaled, (), rows, _as_millis(99_999)
    ) == RestartPlan({}), "a withdrawn request clears the plan"


def test_requested_restart_does_not_signal_the_newly_started_process() -> None:
    plan = plan_operator_requested_restarts(
        {100: _as_millis(0)},
        (PendingProcessRestart("console", 100, "ann"),),
        (_make_process_info(pid=7),),
        _as_millis(9),
    )
    assert (plan.signaled, plan.to_terminate, plan.to_kill, plan.to_start) == ({}, (), (), ())


@pytest.mark.parametrize(
    ("state", "starts"),
    [("FATAL", True), ("STOPPED", True), ("EXITED", True), ("BACKOFF", False), ("STOPPING", False)],
)
def test_requested_restart_starts_a_fatal_stopped_or_exited_program(
    state: str, *, starts: bool
) -> None:
    row = _make_process_info(pid=0, state=state)
    plan = plan_operator_requested_restarts(
        {}, (PendingProcessRestart("console", 0, "ann"),), (row,), _as_millis(1)
    )
    assert (plan.to_start, plan.to_terminate) == ((row,) if starts else (), ())


def _make_process_info_list(*named: tuple[str, str, str]) -> tuple[ProcessInfo, ...]:
    return tuple(ProcessInfo(program, group, 7, state, 0) for program, group, state in named)


MEMBER = _make_process_info_list(
    ("broker", "broker", "RUNNING"), ("renewal-0", "renewal", "RUNNING")
)
KEY_HOLDER = (
    *MEMBER,
    *_make_process_info_list(
        ("approval", "approval", "RUNNING"), ("renewal-1", "renewal-more", "STARTING")
    ),
)


def test_ordinary_member_stops_and_removes_programs_that_only_ca_key_holders_need() -> None:
    first = plan_supervisord_group_changes(KEY_HOLDER, (), keyless=True)
    assert ([row.program for row in first.to_stop], first.to_remove) == (
        ["approval", "renewal-1"],
        (),
    )
    ending = _make_process_info_list(
        ("approval", "approval", "STOPPED"), ("renewal-1", "renewal-more", "STOPPING")
    )
    assert plan_supervisord_group_changes(
        (*MEMBER, *ending), (), keyless=True
    ) == ProcessGroupChanges(to_remove=("approval",))
    assert plan_supervisord_group_changes(MEMBER, (), keyless=True) == ProcessGroupChanges()


@pytest.mark.long
def test_new_key_holder_adds_the_missing_supervisord_programs_from_its_config() -> None:
    both = {"acme", "validator"}
    plan = plan_supervisord_group_changes(MEMBER, (), keyless=False, needed=("acme",))
    assert plan.to_add == KEY_HOLDER_GROUPS
    assert plan_supervisord_group_changes(MEMBER, {"approval", *both}, keyless=False).to_add == (
        "renewal-more",
    )
    assert plan_supervisord_group_changes(KEY_HOLDER, both, keyless=False) == ProcessGroupChanges()


@pytest.mark.long
def test_on_demand_program_is_started_when_needed_and_removed_afterward() -> None:
    def plan(row: ProcessInfo, **needs: tuple[str, ...]) -> ProcessGroupChanges:
        return plan_supervisord_group_changes((*MEMBER, row), (), keyless=True, **needs)

    dormant = ProcessInfo("notify", "notify", 0, "STOPPED", 0, is_dormant=True)
    running = ProcessInfo("notify", "notify", 7, "RUNNING", 0)
    assert plan(dormant, needed=("notify",)) == ProcessGroupChanges(to_start=(dormant,))
    assert plan(dormant) == ProcessGroupChanges(to_remove=("notify",))
    assert plan(running) == ProcessGroupChanges()  # a custom configuration started it
    assert plan(running, unneeded=("notify",)) == ProcessGroupChanges(to_stop=(running,))

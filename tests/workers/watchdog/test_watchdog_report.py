"""Tests for the watchdog's process report: restart counts, last exits and backoff."""

import os
from pathlib import Path

import pytest

from broker.common.runtime.exit_history import ProcessExit
from broker.common.runtime.restart_backoff import (
    STABLE_AFTER_MS,
    WAIT_MS_MAX,
    ProcessStartRecord,
    compute_next_start_backoff,
)
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.processes.logic.liveness import (
    STARTUP_TIMEOUT_MS,
    find_workers_late_to_register,
)
from workers.watchdog.report import (
    UNKNOWN_EXIT,
    ExitRecord,
    ProcessSnapshot,
    has_unrecorded_exit,
    update_process_exit_records,
)
from workers.watchdog.restart_counts import RestartCountStore
from workers.watchdog.restart_rules import FatalRestartSchedule, ProcessInfo, ProcessInstance

NOW = UnixSeconds(1_700_000_000)
NOW_MS = Millis(500_000)
KILLED = "killed: silent for 7.2 s"


def make_console_process_info(pid: int = 100, state: str = "RUNNING") -> ProcessInfo:
    """Return supervisord's `ProcessInfo` for the console."""
    return ProcessInfo(program="console", group="console", pid=pid, state=state, exit_status=0)


def test_report_includes_state_restart_count_and_uptime() -> None:
    snapshot = ProcessSnapshot(
        (make_console_process_info(),),
        {"console": ProcessInstance(100, 4, Millis(NOW_MS - 9000))},
        {},
    )
    (line,) = snapshot.build_report(NOW_MS)
    assert (line.program, line.pid, line.state, line.restarts) == ("console", 100, "RUNNING", 4)
    assert (line.uptime_ms, line.last_exit, line.next_start_ms) == (9000, "", None)


@pytest.mark.parametrize(
    ("seen", "life", "past", "ended"),
    [
        (make_console_process_info(), ProcessInstance(100), None, False),
        (make_console_process_info(pid=101), ProcessInstance(100), None, True),
        (make_console_process_info(pid=0, state="BACKOFF"), ProcessInstance(100), None, True),
        (
            make_console_process_info(pid=101),
            ProcessInstance(100),
            ExitRecord(100, "exit status 1", NOW),
            False,
        ),
        (make_console_process_info(pid=0, state="FATAL"), None, None, True),
        (make_console_process_info(), None, None, False),
    ],
)
def test_has_unrecorded_exit_is_true_only_for_an_exit_not_yet_seen_by_the_watchdog(
    seen: ProcessInfo, life: ProcessInstance, past: ExitRecord | None, *, ended: bool
) -> None:
    assert has_unrecorded_exit(seen, life, past) is ended


def test_watchdog_kill_reason_overrides_the_supervisord_exit_description() -> None:
    """Supervisord reports every hung process that was killed as just SIGKILL."""
    logged = {"console": ProcessExit("terminated by SIGKILL", was_asked=False)}
    noted = update_process_exit_records({}, [("console", 100)], logged, {100: KILLED}, NOW)
    assert noted["console"] == ExitRecord(100, KILLED, NOW)
    noted = update_process_exit_records(noted, [("console", 101)], logged, {}, NOW)
    assert noted["console"].description == "terminated by SIGKILL"
    assert (
        update_process_exit_records({}, [("console", 7)], {}, {}, NOW)["console"].description
        == UNKNOWN_EXIT
    )


def test_process_in_its_own_restart_delay_is_reported_as_backoff() -> None:
    """Supervisord shows a delayed process as RUNNING, which would hide a crash loop."""
    start = ProcessStartRecord(due_ms=NOW_MS + 4000, ends=7, words="exit status 1", delayed=True)
    past = {"console": ExitRecord(99, "exit status 1", NOW)}
    snapshot = ProcessSnapshot(
        (make_console_process_info(),),
        {"console": ProcessInstance(100, 7)},
        past,
        starts={"console": start},
    )
    (line,) = snapshot.build_report(NOW_MS)
    assert (line.state, line.next_start_ms, line.ends) == ("BACKOFF", 4000, 7)
    assert (line.last_exit, line.last_exit_at) == ("exit status 1, 7 times in a row", NOW)
    (later,) = snapshot.build_report(Millis(NOW_MS + 4000))
    assert (later.state, later.next_start_ms, later.ends) == ("RUNNING", None, 7)
    (settled,) = snapshot.build_report(Millis(NOW_MS + 4000 + STABLE_AFTER_MS))
    assert settled.ends == 0


def test_startup_timeout_begins_after_the_restart_delay() -> None:
    """Counting the restart delay would kill a process just before it registers."""
    start = ProcessStartRecord(due_ms=NOW_MS, ends=12, words="exit status 1", delayed=True)
    instances = {"console": ProcessInstance(100, 12, Millis(NOW_MS - WAIT_MS_MAX))}
    snapshot = ProcessSnapshot(
        (make_console_process_info(),), instances, {}, starts={"console": start}
    )
    for later_ms, hung in ((100, 0), (STARTUP_TIMEOUT_MS - 1, 0), (STARTUP_TIMEOUT_MS, 1)):
        lines = snapshot.build_report(Millis(NOW_MS + later_ms))
        assert (
            len(find_workers_late_to_register(lines, (), Millis(10 * STARTUP_TIMEOUT_MS))) == hung
        )


def test_fatal_program_is_reported_with_its_next_start_time() -> None:
    repairs = {"console": FatalRestartSchedule(2, Millis(NOW_MS + 8000))}
    snapshot = ProcessSnapshot(
        (make_console_process_info(pid=0, state="FATAL"),),
        {"console": ProcessInstance()},
        {},
        repairs,
    )
    (line,) = snapshot.build_report(NOW_MS)
    assert (line.state, line.next_start_ms) == ("FATAL", 8000)


def test_restart_counts_survive_a_watchdog_restart_but_not_a_new_supervisord(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "run").mkdir(exist_ok=True)
    instances = {"console": ProcessInstance(100, 4, NOW_MS), "gateway": ProcessInstance(101)}
    exits = {"console": ExitRecord(99, KILLED, NOW)}
    RestartCountStore(home / "run").save(instances, exits)
    assert RestartCountStore(home / "run").load() == (instances, exits)
    monkeypatch.setattr("os.getppid", os.getpid)
    assert RestartCountStore(home / "run").load() == ({}, {})


def test_restart_count_store_ignores_write_errors(home: Path) -> None:
    """The watchdog must keep killing hung processes on a full disk."""
    store = RestartCountStore(home / "nowhere" / "run")
    store.save({"console": ProcessInstance(100, 4)}, {})
    assert store.load() == ({}, {})


def test_process_start_time_later_than_the_watchdog_clock_is_not_reported_as_backoff() -> None:
    """The watchdog reads the clock first, and a restarted process may write its record later."""
    start = compute_next_start_backoff(None, None, Millis(NOW_MS + 20))
    instances = {"console": ProcessInstance(100, 1)}
    (line,) = ProcessSnapshot(
        (make_console_process_info(),), instances, {}, starts={"console": start}
    ).build_report(NOW_MS)
    assert (line.state, line.next_start_ms) == ("RUNNING", None)

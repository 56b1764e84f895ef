"""Detection of supervised workers that never register with the broker."""

import pytest

from broker.common.units import Millis
from broker.server.engine.processes.logic.liveness import (
    STARTUP_TIMEOUT_MS,
    find_workers_late_to_register,
)
from broker.wire.processes.watchdog import SupervisedProcessEntry

AFTER_STARTUP_MS = Millis(STARTUP_TIMEOUT_MS)


def make_process_table_entry(
    program: str = "renewal-0", state: str = "RUNNING", uptime_ms: int = AFTER_STARTUP_MS
) -> SupervisedProcessEntry:
    """Return a supervisord process table entry with PID 7."""
    return SupervisedProcessEntry(program, 7, state, 0, 0, uptime_ms)


def test_worker_that_never_registered_is_overdue() -> None:
    """Nothing else would kill a worker that hung during a broker restart."""
    (found,) = find_workers_late_to_register([make_process_table_entry()], set(), AFTER_STARTUP_MS)
    assert (found.instance, found.pid, found.silent_ms) == ("renewal-0", 7, STARTUP_TIMEOUT_MS)


def test_worker_registered_by_pid_is_not_reported() -> None:
    assert find_workers_late_to_register([make_process_table_entry()], {7}, AFTER_STARTUP_MS) == ()


def test_worker_behind_wrapper_process_is_matched_by_name() -> None:
    assert (
        find_workers_late_to_register(
            [make_process_table_entry()], {"renewal-0", 8}, AFTER_STARTUP_MS
        )
        == ()
    )


def test_worker_is_not_reported_during_its_own_or_broker_startup() -> None:
    assert (
        find_workers_late_to_register(
            [make_process_table_entry(uptime_ms=STARTUP_TIMEOUT_MS - 1)], set(), AFTER_STARTUP_MS
        )
        == ()
    )
    assert (
        find_workers_late_to_register(
            [make_process_table_entry()], set(), Millis(STARTUP_TIMEOUT_MS - 1)
        )
        == ()
    )


@pytest.mark.parametrize("state", ["STARTING", "BACKOFF", "STOPPING", "FATAL"])
def test_worker_not_in_running_state_is_not_reported(state: str) -> None:
    assert (
        find_workers_late_to_register(
            [make_process_table_entry(state=state)], set(), AFTER_STARTUP_MS
        )
        == ()
    )


@pytest.mark.parametrize("program", ["broker", "my-service", "remote-renewal-0", "renewal-x"])
def test_programs_other_than_local_workers_are_not_reported(program: str) -> None:
    assert (
        find_workers_late_to_register([make_process_table_entry(program)], set(), AFTER_STARTUP_MS)
        == ()
    )


@pytest.mark.parametrize("program", ["gateway", "roster-sync", "renewal-11", "watchdog"])
def test_named_and_numbered_local_workers_are_reported(program: str) -> None:
    assert (
        len(
            find_workers_late_to_register(
                [make_process_table_entry(program)], set(), AFTER_STARTUP_MS
            )
        )
        == 1
    )

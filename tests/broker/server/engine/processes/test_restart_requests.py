"""Each requested process restart happens at most once."""

from broker.common.units import Millis
from broker.server.engine.processes.logic.liveness import RESTART_REQUEST_TTL_MS, RestartRequests
from broker.wire.processes.watchdog import PendingProcessRestart, SupervisedProcessEntry

START = Millis(1000)
RESTART = PendingProcessRestart("console", 100, "ann")


def make_process_table(pid: int) -> dict[str, SupervisedProcessEntry]:
    """Return a process table in which the console runs with this PID."""
    return {"console": SupervisedProcessEntry("console", pid, "RUNNING", 0, 0)}


def test_restart_stays_pending_until_pid_changes() -> None:
    restarts = RestartRequests()
    restarts.add(RESTART, b"1", START)
    assert (
        restarts.pending(make_process_table(100), START)
        == restarts.pending(make_process_table(100), START)
        == (RESTART,)
    )
    assert restarts.pending(make_process_table(101), START) == ()


def test_retried_restart_request_is_ignored() -> None:
    restarts = RestartRequests()
    restarts.add(RESTART, b"1", START)
    restarts.add(PendingProcessRestart("console", 101, "ann"), b"1", START)
    assert restarts.pending(make_process_table(101), START) == ()
    restarts.add(PendingProcessRestart("console", 101, "ann"), b"2", START)
    assert restarts.pending(make_process_table(101), START)


def test_pending_restart_expires() -> None:
    restarts = RestartRequests()
    restarts.add(RESTART, b"1", START)
    assert restarts.pending(
        make_process_table(100), Millis(START + RESTART_REQUEST_TTL_MS - 1)
    ) == (RESTART,)
    assert restarts.pending(make_process_table(100), Millis(START + RESTART_REQUEST_TTL_MS)) == ()


def test_restart_of_removed_program_is_dropped() -> None:
    restarts = RestartRequests()
    restarts.add(RESTART, b"1", START)
    assert restarts.pending({}, START) == ()

"""Tests that the watchdog wakes supervisord only when needed, so an idle node uses little CPU."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import zmq

from broker.common.clock import boottime_ms
from broker.common.runtime.paths import Paths
from broker.wire.messages import ReplyEnvelope
from broker.wire.processes.watchdog import OverdueProcess, OverdueProcessesView
from tests.support.mesh.in_process_mesh import install_fake_clock
from tests.support.polling import assert_stays_true, eventually
from workers.watchdog import supervisord_wakeup
from workers.watchdog.exit_watcher import ProcessExitWatcher
from workers.watchdog.loop import BUSY_MS, Watchdog
from workers.watchdog.restart_rules import ProcessInfo, has_pending_process_state_change
from workers.watchdog.supervisord_wakeup import SupervisorWakeupThread


@pytest.fixture
def zmq_poller() -> zmq.Poller:
    return zmq.Poller()


@pytest.fixture
def child_process() -> Iterator[subprocess.Popen[bytes]]:
    """A child process that runs until its standard input is closed."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as found:
        yield found


def test_exit_watcher_reports_an_exit_once_even_before_it_is_reaped(
    zmq_poller: zmq.Poller, child_process: subprocess.Popen[bytes]
) -> None:
    watcher = ProcessExitWatcher(zmq_poller)
    watcher.set_watched_pids([child_process.pid])
    assert not watcher.record_exited_processes(dict(zmq_poller.poll(0)))
    child_process.kill()
    assert eventually(lambda: watcher.record_exited_processes(dict(zmq_poller.poll(100))))
    watcher.set_watched_pids([child_process.pid])
    assert not watcher.record_exited_processes(dict(zmq_poller.poll(0)))
    assert not watcher.is_unsupported
    watcher.close()


def test_exit_watcher_works_on_a_python_without_pidfd_open(zmq_poller, child_process, monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    watcher, unused_pid = ProcessExitWatcher(zmq_poller), 2**30
    watcher.set_watched_pids([child_process.pid, unused_pid])
    assert not watcher.is_unsupported
    assert not zmq_poller.poll(0)
    child_process.kill()
    assert eventually(lambda: watcher.record_exited_processes(dict(zmq_poller.poll(100))))


def test_exit_watcher_is_unsupported_without_pidfd_open(
    zmq_poller: zmq.Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some containers block the system call with an old seccomp filter."""
    monkeypatch.setattr(os, "pidfd_open", mock.Mock(side_effect=PermissionError), raising=False)
    watcher = ProcessExitWatcher(zmq_poller)
    watcher.set_watched_pids([os.getpid()])
    assert watcher.is_unsupported


def test_supervisord_tick_events_do_not_count_as_pending_state_transitions() -> None:
    rest = [
        ProcessInfo("broker", "broker", 7, "RUNNING", 0),
        ProcessInfo("acme", "acme", 0, "STOPPED", 0),
    ]
    assert not has_pending_process_state_change([], rest)
    assert not has_pending_process_state_change(["TICK_5"], rest)
    assert has_pending_process_state_change(["TICK_5", "PROCESS_STATE_EXITED"], rest)
    for state in ("STARTING", "BACKOFF", "STOPPING"):
        assert has_pending_process_state_change(
            [], [*rest, ProcessInfo("console", "console", 0, state, 0)]
        )


def test_idle_watchdog_reports_cached_process_states_until_a_supervisord_event(
    paths: Paths,
) -> None:
    supervisor, client = mock.Mock(), mock.Mock(beat_every_ms=5000)
    supervisor.list_processes.return_value = (ProcessInfo("broker", "broker", 7, "RUNNING", 0),)
    client.collect.return_value = []
    with install_fake_clock() as clock:
        watchdog = Watchdog(client, supervisor, paths, 15_000)

        def count_reports_and_table_reads(for_ms: int, *, answered: bool = True) -> tuple[int, int]:
            client.post.reset_mock()
            supervisor.list_processes.reset_mock()
            until_ms = boottime_ms() + for_ms
            while boottime_ms() < until_ms:
                clock.advance(watchdog.get_poll_timeout_ms(boottime_ms()))
                if answered:
                    client.heard_ms = boottime_ms()
                watchdog.run_iteration(boottime_ms(), hinted=False)
            return client.post.call_count, supervisor.list_processes.call_count

        client.heard_ms = boottime_ms()
        watchdog.run_iteration(boottime_ms(), hinted=True)
        count_reports_and_table_reads(BUSY_MS + 1000)
        assert count_reports_and_table_reads(30_000) == (6, 0)
        assert count_reports_and_table_reads(8000, answered=False) == (4, 3)
        watchdog.start_frequent_checks(boottime_ms())
        assert count_reports_and_table_reads(5000) == (5, 5)


def test_idle_watchdog_announces_the_time_of_its_next_check(paths: Paths) -> None:
    supervisor, client = mock.Mock(), mock.Mock(beat_every_ms=5000, heard_ms=None)
    supervisor.list_processes.return_value = (ProcessInfo("broker", "broker", 7, "RUNNING", 0),)
    client.collect.return_value = []
    with install_fake_clock() as clock:
        watchdog = Watchdog(client, supervisor, paths, 15_000)
        watchdog.run_iteration(boottime_ms(), hinted=False)
        client.heard_ms = boottime_ms()  # the reply arrives after the heartbeat was sent
        for _ in range(3):
            wait_ms = watchdog.get_poll_timeout_ms(boottime_ms())
            assert client.beat.call_args.args[0].next_run_ms == wait_ms
            clock.advance(wait_ms)
            watchdog.run_iteration(boottime_ms(), hinted=False)
            client.heard_ms = boottime_ms()
        assert wait_ms == 5000


def test_workers_get_time_to_wake_up_after_a_system_suspend(paths: Paths) -> None:
    supervisor, client = mock.Mock(), mock.Mock(beat_every_ms=5000)
    supervisor.list_processes.return_value = (ProcessInfo("gateway", "gateway", 7, "RUNNING", 0),)
    client.collect.return_value = []
    overdue = OverdueProcessesView((OverdueProcess("gateway", 7, "boot", 60_000),))
    with install_fake_clock() as clock:
        watchdog = Watchdog(client, supervisor, paths, 15_000)
        watchdog._kill_process_group = kill = mock.Mock()
        client.heard_ms = boottime_ms()
        watchdog.run_iteration(boottime_ms(), hinted=True)
        clock.advance(60_000)
        resumed_ms = boottime_ms()
        client.collect.return_value = [ReplyEnvelope(bytes(16), overdue)]
        while not kill.called and boottime_ms() < resumed_ms + 15_000:
            watchdog.run_iteration(boottime_ms(), hinted=True)
            clock.advance(1000)
        assert kill.called
        assert boottime_ms() - resumed_ms > client.beat_every_ms + 1000


def test_nomination_restarts_a_program_that_was_stopped_but_not_yet_removed(paths: Paths) -> None:
    supervisor = mock.Mock()
    watchdog = Watchdog(mock.Mock(), supervisor, paths, 15_000)

    def report(state: str, *, keyless: bool) -> ProcessInfo:
        row = ProcessInfo("acme", "acme", 7 if state == "RUNNING" else 0, state, 0)
        supervisor.list_processes.return_value = watchdog.state.rows = (row,)
        view = OverdueProcessesView((), keyless=keyless, needed=() if keyless else ("acme",))
        watchdog._add_or_remove_ca_only_programs(view)
        return row

    supervisor.stop.assert_called_once_with(report("RUNNING", keyless=True))
    supervisor.start.assert_called_once_with(report("STOPPED", keyless=False))
    report("RUNNING", keyless=False)
    report("STOPPED", keyless=False)  # this time by an operator
    supervisor.start.assert_called_once()


def test_ticker_does_not_treat_a_system_suspend_as_a_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    exit_codes: list[int] = []
    monkeypatch.setattr(os, "_exit", exit_codes.append)
    reader, writer = os.pipe()
    with install_fake_clock() as clock:
        found = SupervisorWakeupThread(writer)
        found.start()
        clock.advance(3_600_000)
        found.start_wakeup_burst()
        ticks = [os.read(reader, 1) for _ in range(4)]
        found.stop()
    assert (len(ticks), exit_codes) == (4, [])
    os.close(reader)
    os.close(writer)


def test_ticker_does_not_treat_waits_that_end_early_as_a_hang(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Some builds of Python time their waits by the wall clock, so setting it cuts them short."""
    exit_codes: list[int] = []
    monkeypatch.setattr(os, "_exit", exit_codes.append)
    with install_fake_clock(), Path(os.devnull).open("wb") as output:
        found = SupervisorWakeupThread(output.fileno())
        found._woken = woken = mock.Mock(**{"wait.return_value": False})
        found.start()
        enough = 2 * supervisord_wakeup.HUNG_S / supervisord_wakeup.TICK_S
        eventually(lambda: woken.wait.call_count > enough)
        found.stop()
    assert not exit_codes


def test_ticker_exits_the_process_if_the_main_loop_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    exit_codes: list[int] = []
    monkeypatch.setattr(os, "_exit", exit_codes.append)
    monkeypatch.setattr(supervisord_wakeup, "HUNG_S", 0.2)
    reader, writer = os.pipe()
    found = SupervisorWakeupThread(writer)
    found.start()
    eventually(lambda: exit_codes)
    found.stop()
    os.close(reader)
    os.close(writer)


@pytest.mark.long
def test_ticker_stops_ticking_when_idle_and_resumes_on_wake(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_ms = 0
    monkeypatch.setattr(supervisord_wakeup, "boottime_ms", lambda: now_ms)
    reader, writer = os.pipe()
    os.set_blocking(reader, False)

    def count_pending_wakeup_bytes() -> int:
        try:
            return len(os.read(reader, 1000))
        except BlockingIOError:
            return 0

    found = SupervisorWakeupThread(writer)
    found.start()
    eventually(count_pending_wakeup_bytes)
    now_ms = BUSY_MS
    count_pending_wakeup_bytes()
    assert_stays_true(lambda: not found.is_sending_wakeups, for_s=0.3)
    assert count_pending_wakeup_bytes() <= 1  # the thread may have been about to write one
    found.start_wakeup_burst()
    eventually(count_pending_wakeup_bytes)
    found.stop()
    os.close(reader)
    os.close(writer)


@pytest.mark.parametrize(("unneeded", "reported"), [(("notify",), []), ((), ["notify"])])
def test_stopped_program_is_reported_unless_the_watchdog_retired_it(paths, unneeded, reported):
    supervisor, client = mock.Mock(), mock.Mock(beat_every_ms=5000)
    supervisor.list_processes.return_value = (ProcessInfo("notify", "notify", 7, "RUNNING", 0),)
    client.collect.return_value = []
    with install_fake_clock():
        client.heard_ms = boottime_ms()
        watchdog = Watchdog(client, supervisor, paths, 15_000)
        watchdog.run_iteration(boottime_ms(), hinted=True)
        reply = OverdueProcessesView((), unneeded=unneeded)
        client.collect.side_effect = [[ReplyEnvelope(b"0" * 16, reply)], []]
        watchdog.run_iteration(boottime_ms(), hinted=False)
        supervisor.list_processes.return_value = (ProcessInfo("notify", "notify", 0, "STOPPED", 0),)
        watchdog.run_iteration(boottime_ms(), hinted=True)
    assert [row.program for row in client.post.call_args.args[0].processes] == reported

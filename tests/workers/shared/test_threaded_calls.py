"""Blocking calls in threads: results, errors, deadlines and aborts."""

import select
import threading
from typing import override

import pytest

from broker.common.errors import PeerUnreachableError
from tests.support.polling import PATIENCE_S, eventually
from workers.shared.peers import threaded_calls
from workers.shared.peers.threaded_calls import ThreadedCalls, WorkerShuttingDownError


class BlockingSession:
    """A fake session whose call blocks until the test finishes or aborts it."""

    def __init__(self) -> None:
        self.end = threading.Event()
        self.closed = False

    def call(self) -> str:
        """Block until the `end` event is set."""
        assert self.end.wait(PATIENCE_S)
        return "answer"

    def abort(self) -> None:
        """Abort the call in progress."""
        self.end.set()

    def close(self) -> None:
        self.closed = True


class UnabortableSession(BlockingSession):
    """A fake session whose call ignores aborts, as a blocked DNS lookup does."""

    @override
    def abort(self) -> None:
        """Ignore the abort."""


class FakeWaiter:
    """A fake `Waiter` that reports a stop when the test sets one."""

    def __init__(self) -> None:
        self.stop = threading.Event()
        self.waits = 0

    def wait(self, wait_ms: int, /, *descriptors: int) -> None:
        """Wait for a descriptor."""
        self.waits += 1
        select.select(descriptors, [], [], wait_ms / 1000)

    def stopping(self) -> bool:
        """Return whether the test has requested a stop."""
        return self.stop.is_set()


def is_wakeup_fd_readable(calls: ThreadedCalls[str, str]) -> bool:
    """Return whether the wakeup descriptor is readable."""
    return bool(select.select([calls.wakeup], [], [], 0)[0])


def test_finished_call_signals_the_wakeup_fd_and_its_result_is_returned_once() -> None:
    calls: ThreadedCalls[str, str] = ThreadedCalls()
    session = BlockingSession()
    calls.start("pi", session, session.call, 5_000)
    assert not is_wakeup_fd_readable(calls)
    assert (len(calls), calls.collect_finished()) == (1, {})
    session.end.set()
    eventually(lambda: is_wakeup_fd_readable(calls))
    assert calls.collect_finished() == {"pi": "answer"}
    assert (len(calls), calls.collect_finished(), is_wakeup_fd_readable(calls)) == (0, {}, False)
    assert not session.closed, "it may be used for the next call"
    calls.close()


def test_exception_in_call_is_returned_as_result() -> None:
    calls: ThreadedCalls[str, str] = ThreadedCalls()
    error = PeerUnreachableError("away")

    def raise_given_error() -> str:
        raise error

    calls.start("pi", BlockingSession(), raise_given_error, 5_000)
    assert eventually(calls.collect_finished) == {"pi": error}
    calls.close()


def test_aborted_call_returns_no_result_and_closes_its_session() -> None:
    calls: ThreadedCalls[str, str] = ThreadedCalls()
    session = BlockingSession()
    calls.start("pi", session, session.call, 5_000)
    calls.abort("pi")
    assert len(calls) == 0
    eventually(lambda: calls.collect_finished() == {} and session.closed)
    assert calls.threads == 0
    calls.close()


def test_call_fails_at_deadline_even_if_its_thread_is_still_running() -> None:
    calls: ThreadedCalls[str, str] = ThreadedCalls()
    session = UnabortableSession()
    calls.start("pi", session, session.call, 10)
    cut_ms = calls.get_earliest_deadline_ms()
    assert cut_ms is not None
    (error,) = eventually(calls.collect_finished).values()
    assert isinstance(error, PeerUnreachableError)
    assert (len(calls), calls.threads, calls.get_earliest_deadline_ms()) == (0, 1, None)
    calls.close()
    session.end.set()
    eventually(lambda: calls.collect_finished() == {} and calls.threads == 0)


def test_close_waits_for_aborted_threads_up_to_shutdown_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(threaded_calls, "SHUTDOWN_WAIT_MS", 10_000)
    calls: ThreadedCalls[str, str] = ThreadedCalls()
    session = BlockingSession()
    calls.start("pi", session, session.call)
    calls.close()
    assert (calls.threads, session.closed) == (0, True)

    monkeypatch.setattr(threaded_calls, "SHUTDOWN_WAIT_MS", 10)
    unabortable = UnabortableSession()
    calls.start("pi", unabortable, unabortable.call)
    calls.close()
    assert calls.threads == 1
    unabortable.end.set()


def test_run_with_heartbeat_returns_result_or_raises_error_of_call() -> None:
    waiter, session = FakeWaiter(), BlockingSession()

    def answer_once_waited_for() -> str:
        eventually(lambda: waiter.waits)
        return "answer"

    assert threaded_calls.run_with_heartbeats(waiter, session, answer_once_waited_for) == "answer"
    assert waiter.waits >= 1

    def raise_peer_unreachable() -> str:
        raise PeerUnreachableError("away")

    with pytest.raises(PeerUnreachableError, match="away"):
        threaded_calls.run_with_heartbeats(waiter, session, raise_peer_unreachable)


def test_run_with_heartbeat_aborts_call_on_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threaded_calls, "SHUTDOWN_WAIT_MS", 20)
    waiter, session = FakeWaiter(), BlockingSession()
    monkeypatch.setattr(threaded_calls, "POLL_INTERVAL_MS", 20)

    def request_stop_and_block() -> str:
        waiter.stop.set()
        return session.call()

    with pytest.raises(WorkerShuttingDownError):
        threaded_calls.run_with_heartbeats(waiter, session, request_stop_and_block)
    assert session.end.is_set()
    with pytest.raises(WorkerShuttingDownError):
        threaded_calls.run_with_heartbeats(waiter, session, pytest.fail)


def test_run_with_heartbeat_aborts_call_at_deadline() -> None:
    session = BlockingSession()
    with pytest.raises(PeerUnreachableError, match="in time"):
        threaded_calls.run_with_heartbeats(FakeWaiter(), session, session.call, timeout_ms=20)
    assert session.end.is_set()

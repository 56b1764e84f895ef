"""Runs blocking calls for a worker loop, each in its own daemon thread.

Threads exist only while calls are in progress. A thread touches only its session, returns its
result through a queue, and wakes the poller through a descriptor. A session serves one call at a
time, but a later call may use it from another thread.

Aborting a call shuts down its socket, so the thread exits however slowly the peer sends. A thread
that is blocked in a DNS lookup cannot be interrupted. That is why these are daemon threads:
`concurrent.futures` would join them at exit.
"""

import contextlib
import select
import threading
from collections.abc import Callable, Hashable
from queue import Empty, SimpleQueue
from typing import Protocol

import msgspec

from broker.common.clock import boottime_ms
from broker.common.errors import NotAMemberError, PeerUnreachableError
from broker.common.runtime.wakeup import PollWakeupEvent
from broker.common.units import Millis

GRACE_MS = 2_000
"""A call normally hits its own timeout and reports why. If not, it is aborted this much later."""
SHUTDOWN_WAIT_MS = 300
"""How long to wait for calls after a stop request, and for threads after an abort."""
POLL_INTERVAL_MS = 1_000

ANSWER_BYTES_MAX = 1_048_576
"""Default maximum size of a response."""


class NoClientCertificateError(NotAMemberError):
    """This node has no usable client certificate. Detected locally, not reported by a peer."""


class WorkerShuttingDownError(Exception):
    """A blocking call was abandoned because the worker process is shutting down."""


class Waiter(Protocol):
    """Waits while sending worker heartbeats and watching for a stop request."""

    def wait(self, wait_ms: int, /, *descriptors: int) -> object:
        """Wait until a descriptor is readable, a stop is requested, or `wait_ms` has elapsed."""
        ...

    def stopping(self) -> bool:
        """Return whether to stop waiting."""
        ...


class AbortableSession(Protocol):
    """A session whose call can be aborted from another thread."""

    def abort(self) -> None:
        """Abort the call in progress and all later ones."""
        ...

    def close(self) -> None:
        """Close any open connections."""
        ...


class _RunningCall(msgspec.Struct):
    session: AbortableSession
    deadline_ms: Millis | None


class ThreadedCalls[K: Hashable, A]:
    """A set of blocking calls that run in threads, with at most one call per key."""

    def __init__(self) -> None:
        self._running: dict[K, _RunningCall] = {}
        self._finished: SimpleQueue[tuple[K, _RunningCall, A | Exception]] = SimpleQueue()
        self._threads = 0
        self.wakeup = PollWakeupEvent()

    def __contains__(self, key: K) -> bool:
        return key in self._running

    def __len__(self) -> int:
        return len(self._running)

    @property
    def threads(self) -> int:
        """The number of threads not yet collected, including those of aborted calls."""
        return self._threads

    def start(
        self,
        key: K,
        session: AbortableSession,
        call: Callable[[], A],
        timeout_ms: int | None = None,
    ) -> None:
        """Start a call. If `timeout_ms` is given, abort the call after that time."""
        assert key not in self._running, f"a call to {key!r} is already in progress"
        deadline_ms = None if timeout_ms is None else Millis(boottime_ms() + timeout_ms)
        pending = self._running[key] = _RunningCall(session, deadline_ms)
        self._threads += 1
        threading.Thread(
            target=self._run_call_and_queue_result,
            args=(key, pending, call),
            name="call",
            daemon=True,
        ).start()

    def collect_finished(self) -> dict[K, A | Exception]:
        """Return the result or exception of each call that has finished or timed out."""
        self.wakeup.clear()
        results: dict[K, A | Exception] = {}
        with contextlib.suppress(Empty):
            while True:
                key, call, result = self._finished.get_nowait()
                self._threads -= 1
                if self._running.get(key) is call:
                    del self._running[key]
                    results[key] = result
                else:
                    call.session.close()  # aborted earlier, so no other code closes it
        now_ms = boottime_ms()
        for key, call in list(self._running.items()):
            if call.deadline_ms is not None and now_ms >= call.deadline_ms:
                self.abort(key)
                results[key] = PeerUnreachableError("did not respond in time")
        return results

    def wait(self, wait_ms: int) -> None:
        """Wait for a call to finish without sending heartbeats. Used during shutdown."""
        poller = select.poll()
        poller.register(self.wakeup, select.POLLIN)
        poller.poll(max(0, wait_ms))

    def abort(self, key: K) -> None:
        """Abort a call, if there is one. Its session is closed after its thread exits."""
        call = self._running.pop(key, None)
        if call is not None:
            call.session.abort()

    def get_earliest_deadline_ms(self) -> Millis | None:
        """Return the earliest deadline of the running calls, or None."""
        deadlines = (
            call.deadline_ms for call in self._running.values() if call.deadline_ms is not None
        )
        return min(deadlines, default=None)

    def close(self) -> None:
        """Abort all calls and wait briefly for their threads. Any others exit with the process."""
        for key in list(self._running):
            self.abort(key)
        until_ms = boottime_ms() + SHUTDOWN_WAIT_MS
        self.collect_finished()
        while self._threads and (left_ms := until_ms - boottime_ms()) > 0:
            self.wait(left_ms)
            self.collect_finished()

    def _run_call_and_queue_result(
        self, key: K, pending: _RunningCall, call: Callable[[], A]
    ) -> None:
        try:
            result: A | Exception = call()
        except Exception as error:  # noqa: BLE001 (top of the thread: passed to the caller)
            result = error
        self._finished.put((key, pending, result))
        self.wakeup.set()


def run_with_heartbeats[A](
    waiter: Waiter, session: AbortableSession, call: Callable[[], A], timeout_ms: int | None = None
) -> A:
    """Run a blocking call in a thread while the worker keeps sending heartbeats.

    Return the call's result or raise its exception. If the call is aborted, `session` is no longer
    usable.

    Raises:
        PeerUnreachableError: The call exceeded `timeout_ms` and was aborted.
        WorkerShuttingDownError: A stop was requested, and the call did not finish in time.
    """
    if waiter.stopping():
        raise WorkerShuttingDownError
    with contextlib.closing(ThreadedCalls[None, A]()) as calls:
        calls.start(None, session, call, timeout_ms)
        while not (finished := calls.collect_finished()):
            if waiter.stopping():
                calls.wait(SHUTDOWN_WAIT_MS)
                finished = calls.collect_finished()
                break
            deadline_ms = calls.get_earliest_deadline_ms()
            left_ms = POLL_INTERVAL_MS if deadline_ms is None else deadline_ms - boottime_ms()
            waiter.wait(max(0, min(left_ms, POLL_INTERVAL_MS)), calls.wakeup.fileno())
    if not finished:
        raise WorkerShuttingDownError
    result = finished[None]
    if isinstance(result, Exception):
        raise result
    return result

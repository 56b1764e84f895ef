"""The broker's event loop: read a batch, handle it, commit once, reply, and publish events.

The control socket is read before the request socket, so that a burst of renewals cannot delay a
heartbeat. Remote workers are read last. A batch is bounded by count and by time, and the remaining
messages stay queued in the sockets. Read-only requests are served during a slow commit.

Periodic tasks run every `TICK_MS` for a while after a change. An idle broker sleeps until their
next deadline.
"""

from collections import deque
from collections.abc import Callable, Container
from typing import Any, Protocol

import zmq

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import OversizedMessageError, StorageError
from broker.common.runtime.signals import StopSignal
from broker.common.runtime.sockets import send_frames
from broker.common.runtime.wakeup import PollWakeupEvent
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.dispatch import Dispatcher, IncomingMessage, OutgoingReply
from broker.server.engine.core.fd_guard import FDExhaustionGuard
from broker.wire.codec import MESSAGE_BYTES_MAX, convert_error_to_reply, encode
from broker.wire.messages import AnyEvent, ReplyEnvelope

BATCH_SIZE_MAX = 64
BATCH_MS_MAX = 30
"""Time limit of a batch.

A commit costs as much as a renewal even on a fast disk, so larger batches are better.
"""
SOCKET_MS_MIN = 2
"""Minimum time for each socket, even if the batch has already used up its time limit."""
REMOTE_BATCH_SIZE_MAX = 32
REMOTE_BATCH_MS_MAX = 5
"""Limits how much a flood from remote workers can delay local processes in each batch."""
READABLE = int(zmq.POLLIN)
PEER_ADDRESS = "Peer-Address"
UNKNOWN_PEER = "nobody"
"""Address of a peer without credentials, because it did not connect through a Unix socket."""
TICK_MS = 200
"""Shortest interval between runs of the periodic tasks."""
BUSY_MS = 10_000
"""How long the tasks keep running at that interval after a change, to act on its consequences."""


class PeriodicRunner(Protocol):
    """Tasks that the broker runs on a timer."""

    def run(self, batch: Batch, now_ms: Millis, now: UnixSeconds) -> None:
        """Run the tasks that are due."""

    def get_idle_deadline_ms(self, last_run_ms: Millis, now_ms: Millis) -> int:
        """Return when the tasks must run again if nothing changes. It may be in the past."""

    def flush_state_before_exit(self, batch: Batch, now: UnixSeconds) -> None:
        """Run the final tasks before the broker exits."""


class RemoteWorkerListener(Protocol):
    """The listener for remote workers."""

    @property
    def sockets(self) -> tuple[zmq.Socket[bytes], ...]:
        """The sockets to poll. They can change, so read this before every poll."""

    def tick(self, batch: Batch, now_ms: Millis) -> None:
        """Open the port when due, and drop peers whose grant is no longer active."""

    def handle_auth_requests(self, ready: Container[object]) -> None:
        """Answer pending authentication requests, within the limits of one batch."""

    @property
    def has_backlog(self) -> bool:
        """Whether messages are waiting that a poll would not report."""

    def fill_backlog(self, ready: Container[object]) -> None:
        """Read the messages that have arrived."""

    def receive(self) -> IncomingMessage | None:
        """Return the next message, or None if there is none."""


class BrokerLoop:
    """Moves frames between the sockets and the dispatcher. It does not own the sockets."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        periodic: PeriodicRunner,
        *,
        control: zmq.Socket[bytes],
        requests: zmq.Socket[bytes],
        events: zmq.Socket[bytes],
        remote: RemoteWorkerListener | None = None,
        fd_guard: FDExhaustionGuard | None = None,
    ) -> None:
        self._dispatcher = dispatcher
        self._fd_guard = fd_guard
        self._sockets = (control, requests)
        self._events = events
        self._remote = remote
        self._watched: tuple[zmq.Socket[bytes], ...] = ()
        self._periodic = periodic
        self._next_tick_ms = boottime_ms()
        self._last_tick_ms = Millis(self._next_tick_ms - TICK_MS)
        self._busy_until_ms = self._next_tick_ms + BUSY_MS
        self._postponed: dict[object, deque[IncomingMessage]] = {s: deque() for s in self._sockets}
        self._served_ms = 0

    def run(self, stop: StopSignal, is_done: Callable[[], bool] = bool) -> None:
        """Serve until the stop signal or `is_done`, then handle one last batch and flush."""
        poller = zmq.Poller()
        for socket in self._sockets:
            poller.register(socket, zmq.POLLIN)
        poller.register(self._dispatcher.core.background.wakeup.fileno(), zmq.POLLIN)
        poller.register(stop.fileno(), zmq.POLLIN)
        for socket in self._fd_guard.sockets if self._fd_guard is not None else ():
            poller.register(socket, zmq.POLLIN)
        ledger = self._dispatcher.core.ledger
        ledger.set_read_callback_for_slow_commits(self._serve_reads_during_commit)
        while not is_done():
            self._sync_poller_with_remote_sockets(poller)
            ready = {item for item, _ in poller.poll(self._compute_poll_timeout_ms())}
            if self._fd_guard is not None:
                self._fd_guard.hide_or_restore_socket_files(ready)
            if stop.fileno() in ready and stop.requested():
                break
            self.process_one_batch(ready)
        ledger.set_read_callback_for_slow_commits(None)
        self._shut_down()

    def process_one_batch(self, ready: Container[object]) -> None:
        """Process one batch: finished background jobs, periodic tasks if due, and ready sockets."""
        started_ms = boottime_ms()
        self._served_ms = 0
        batch = self._dispatcher.start_request_batch()
        outgoing: list[OutgoingReply] = []
        periodic_writes = 0
        try:
            if self._dispatcher.core.background.wakeup.fileno() in ready:
                self._busy_until_ms = started_ms + BUSY_MS
                self._run_completed_job_callbacks(batch)
            if started_ms >= self._next_tick_ms:
                self._last_tick_ms = started_ms
                self._periodic.run(batch, started_ms, wall_clock_s())
                if self._remote is not None:
                    self._remote.tick(batch, started_ms)
                periodic_writes = batch.writes
            until_ms = started_ms + BATCH_MS_MAX
            for socket in self._sockets:
                if socket in ready or self._postponed[socket]:
                    self._dispatch_local_socket_messages(socket, batch, outgoing, until_ms)
            if self._remote is not None:
                self._dispatch_remote_worker_messages(self._remote, ready, batch, outgoing)
            events = self._dispatcher.finish(batch, outgoing)
        except StorageError as failure:
            self._dispatcher.rollback(batch, outgoing, failure)
            events = batch.events
        self._send(outgoing)
        self._publish(events)
        now_ms = boottime_ms()
        if events or batch.facts or batch.writes > periodic_writes:
            self._busy_until_ms = now_ms + BUSY_MS
        self._schedule_next_tick(now_ms)
        self._dispatcher.core.record_loop_iteration_time(now_ms - started_ms - self._served_ms)

    def _schedule_next_tick(self, now_ms: Millis) -> None:
        due_ms = self._last_tick_ms + TICK_MS
        is_guarding = self._fd_guard is not None and self._fd_guard.is_blocking
        if now_ms >= self._busy_until_ms and self._remote is None and not is_guarding:
            due_ms = max(due_ms, self._periodic.get_idle_deadline_ms(self._last_tick_ms, now_ms))
        self._next_tick_ms = Millis(due_ms)

    def _serve_reads_during_commit(self, flushed: PollWakeupEvent) -> None:
        """Serve read-only requests until the commit in progress is on disk. Queue all others."""
        started_ms = boottime_ms()
        poller = zmq.Poller()
        poller.register(flushed.fileno(), zmq.POLLIN)
        for socket in self._sockets:
            poller.register(socket, zmq.POLLIN)
        while flushed.fileno() not in (ready := dict(poller.poll())):
            for socket in ready:
                self._serve_or_postpone_request(socket)
                if len(self._postponed[socket]) >= BATCH_SIZE_MAX:
                    poller.unregister(socket)
        self._served_ms += boottime_ms() - started_ms

    def _serve_or_postpone_request(self, socket: zmq.Socket[bytes]) -> None:
        incoming = _receive_message(socket)
        if incoming is None:
            return
        entry = self._dispatcher.dispatch_read_only(incoming)
        if entry is not None:
            self._send([entry])
        else:
            self._postponed[socket].append(incoming)

    def _sync_poller_with_remote_sockets(self, poller: zmq.Poller) -> None:
        """Update the poller to match the remote listener's current sockets."""
        current = self._remote.sockets if self._remote is not None else ()
        if current == self._watched:
            return
        for socket in self._watched:
            poller.unregister(socket)
        for socket in current:
            poller.register(socket, zmq.POLLIN)
        self._watched = current

    def _compute_poll_timeout_ms(self) -> int:
        if any(self._postponed.values()) or (self._remote is not None and self._remote.has_backlog):
            return 0
        return max(0, self._next_tick_ms - boottime_ms())

    def _dispatch_local_socket_messages(
        self,
        socket: zmq.Socket[bytes],
        batch: Batch,
        outgoing: list[OutgoingReply],
        until_ms: int,
    ) -> None:
        """Handle messages from one socket until it is empty or the batch reaches a limit."""
        until_ms = max(until_ms, boottime_ms() + SOCKET_MS_MIN)
        for _ in range(BATCH_SIZE_MAX):
            postponed = self._postponed[socket]
            incoming = postponed.popleft() if postponed else _receive_message(socket)
            if incoming is None:
                return
            self._dispatch_message(batch, incoming, outgoing)
            if boottime_ms() > until_ms:
                return

    def _dispatch_remote_worker_messages(
        self,
        remote: RemoteWorkerListener,
        ready: Container[object],
        batch: Batch,
        outgoing: list[OutgoingReply],
    ) -> None:
        remote.handle_auth_requests(ready)
        remote.fill_backlog(ready)
        until_ms = boottime_ms() + REMOTE_BATCH_MS_MAX
        for _ in range(REMOTE_BATCH_SIZE_MAX):
            incoming = remote.receive()
            if incoming is None:
                return
            self._dispatch_message(batch, incoming, outgoing)
            if boottime_ms() > until_ms:
                return

    def _dispatch_message(
        self, batch: Batch, incoming: IncomingMessage, outgoing: list[OutgoingReply]
    ) -> None:
        try:
            entry = self._dispatcher.dispatch(batch, incoming)
        except StorageError as failure:
            # The ledger has already rolled back, so this message and the rest of its batch fail.
            self._dispatcher.reply_with_storage_error(incoming, outgoing, failure)
            raise
        if entry is not None:
            outgoing.append(entry)

    def _run_completed_job_callbacks(self, batch: Batch) -> None:
        background = self._dispatcher.core.background
        completed = background.pop_completed_jobs()
        while completed:
            callback, result = completed.pop(0)
            try:
                callback(batch, result)
            except StorageError:
                background.requeue_unhandled_job_results(completed)
                raise

    def _send(self, outgoing: list[OutgoingReply]) -> None:
        for entry in outgoing:
            frames = _encode_reply(entry)
            try:
                send_frames(entry.caller.socket, [entry.caller.route, *frames])
            except zmq.ZMQError:
                # The peer is gone or is not reading. Its retry gets the stored reply.
                continue

    def _publish(self, events: list[AnyEvent]) -> None:
        for event in events:
            topic = event.__struct_config__.tag
            assert isinstance(topic, str)
            send_frames(self._events, [topic.encode(), *encode(event)])

    def _shut_down(self) -> None:
        self.process_one_batch(self._sockets)
        batch = self._dispatcher.start_request_batch()
        try:
            self._periodic.flush_state_before_exit(batch, wall_clock_s())
        except StorageError as failure:
            self._dispatcher.rollback(batch, [], failure)
        else:
            self._dispatcher.finish(batch, [])


def _receive_message(socket: zmq.Socket[bytes]) -> IncomingMessage | None:
    """Return the next message with its sender's credentials, or None if there is none."""
    if not int(socket.getsockopt(zmq.EVENTS)) & READABLE:
        return None  # every batch ends here, and this costs a third of a failed recv
    try:
        route = socket.recv(zmq.NOBLOCK, copy=False)
    except zmq.Again:
        return None
    frames = socket.recv_multipart(zmq.NOBLOCK) if route.more else []
    try:
        address: Any = route.get(PEER_ADDRESS)
    except zmq.ZMQError:
        address = UNKNOWN_PEER
    return IncomingMessage(socket, route.bytes, frames, address=str(address))


def _encode_reply(entry: OutgoingReply) -> list[bytes]:
    frames = encode(ReplyEnvelope(entry.caller.request_id, entry.reply))
    if len(frames[1]) <= MESSAGE_BYTES_MAX:
        return frames
    # The client would silently drop an oversized reply and retry forever. Send an error instead.
    error = OversizedMessageError(
        f"the reply is too large: {len(frames[1])} bytes", hint="request fewer items"
    )
    return encode(ReplyEnvelope(entry.caller.request_id, convert_error_to_reply(error)))

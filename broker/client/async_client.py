"""The asyncio broker client, which supports concurrent requests (gateway, console).

It drives the same core as `BrokerClient` from the event loop. ZeroMQ's file descriptor is
edge-triggered, so the sockets are drained whenever it fires and after every send.
"""

import asyncio
import contextlib
from types import TracebackType
from typing import Any, Self

import msgspec
import zmq

from broker.client import protocol
from broker.client.channel import LocalConnector, PlainContext
from broker.client.client_core import ClientCore, PendingRequest
from broker.client.sync_client import BEAT_EVERY_MS, GOODBYE_TIMEOUT_MS, POLL_SLICE_MS
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import ConflictError, DeadlineError, MeshError, UnavailableError
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.units import Millis, UnixSeconds
from broker.wire.base import Reply, Request
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope
from broker.wire.processes.liveness import Goodbye, WorkerHeartbeat, WorkerRegistered

RESEND_CHECK_MS = 500
"""How often requests that the broker has been sent are checked for a due resend."""


class _PendingReply(msgspec.Struct):
    """An unanswered request and the future that receives its reply."""

    call: PendingRequest
    answer: asyncio.Future[Reply]


class AsyncBrokerClient:
    """A broker client for one event loop. Call `start` first; it does not wait for the broker."""

    def __init__(self, paths: Paths, service: Service, instance: str) -> None:
        self._context: PlainContext = zmq.Context()
        self._core = ClientCore(self._context, LocalConnector(paths), service, instance)
        self._waiting: dict[bytes, _PendingReply] = {}
        self._background_task: asyncio.Task[None] | None = None
        self._wakeup = asyncio.Event()
        self._is_idle = True
        self._progress = 0
        self._last_success: UnixSeconds | None = None
        self._ports: tuple[int, ...] = ()
        self._last_error = ""
        self._state = self._reported_state = ""

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    @property
    def registered(self) -> bool:
        """Whether this process is registered with the broker."""
        return self._core.registered

    @property
    def welcome(self) -> WorkerRegistered | None:
        """The broker's latest reply to this process's registration (READY) message."""
        return self._core.welcome

    @property
    def heard_ms(self) -> Millis | None:
        """The boot-clock time of the last message from the broker."""
        return self._core.heard_ms

    def is_outdated(self) -> bool:
        """Whether the broker has rejected this process's wire version for `OUTDATED_MS`."""
        return self._core.is_outdated(boottime_ms())

    @property
    def meter(self) -> MetricsRecorder:
        """This process's metrics, which are sent to the broker with each heartbeat."""
        return self._core.meter

    def note_round(self, took_ms: int) -> None:
        """Record the duration of one iteration of the worker's main loop, for metrics."""
        self._core.record_iteration(took_ms)

    @property
    def boot_id(self) -> str:
        """A random ID for this run of the process."""
        return self._core.client_identity.boot_id

    async def start(self) -> None:
        """Start registering, sending heartbeats and receiving replies in the background."""
        loop = asyncio.get_running_loop()
        for descriptor in self._socket_descriptors():
            loop.add_reader(descriptor, self._drain_replies)
        self._background_task = loop.create_task(self._run_heartbeat_and_resend_loop())

    async def close(self, reason: str = "stopping") -> None:
        """Send `Goodbye`, fail all pending requests and close the sockets."""
        if self._background_task is None:
            return
        loop = asyncio.get_running_loop()
        self._background_task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._background_task
        self._background_task = None
        for descriptor in self._socket_descriptors():
            loop.remove_reader(descriptor)
        if self._core.send_liveness(Goodbye(reason=reason), GOODBYE_TIMEOUT_MS):
            self._core.control.socket.poll(GOODBYE_TIMEOUT_MS)
        for waiting in self._waiting.values():
            if not waiting.answer.done():
                waiting.answer.set_exception(UnavailableError("this process is shutting down"))
        self._core.close()
        self._context.term()

    def note(self, *, state: str = "", error: str = "", ports: tuple[int, ...] = ()) -> None:
        """Set the worker status, last error and open ports that heartbeats report to the broker.

        An empty `error` records a success.
        """
        has_other_ports = ports != self._ports
        self._state = state
        self._last_error = error
        self._ports = ports
        if has_other_ports:
            self._reported_state = ""
        if not error:
            self._last_success = wall_clock_s()
        if state != self._reported_state:
            self._wakeup.set()  # report the change at once; a user may be watching

    async def ask[R: Reply](
        self,
        request: Request,
        kind: type[R],
        *,
        timeout_ms: int = protocol.REQUEST_TIMEOUT_MS,
        request_id: bytes | None = None,
    ) -> R:
        """Send `request` and return the reply. Raises the same errors as `BrokerClient.ask`.

        Raises:
            ConflictError: A request with the same `request_id` is still pending.
        """
        if request_id in self._waiting:
            raise ConflictError(
                "a request with the same ID is already in progress",
                hint="wait for that request to finish",
            )
        now_ms = boottime_ms()
        call = PendingRequest(
            request_id or protocol.new_request_id(), request, Millis(now_ms + timeout_ms)
        )
        waiting = _PendingReply(call, asyncio.get_running_loop().create_future())
        self._waiting[call.request_id] = waiting
        try:
            self._core.send_or_resend(call, now_ms)
            self._schedule_reply_drain()
            if self._is_idle or not call.was_sent:
                self._wakeup.set()
            async with asyncio.timeout(timeout_ms / 1000):
                return protocol.unwrap_reply(await waiting.answer, kind)
        except TimeoutError:
            if not call.was_sent:
                raise self._core.control.unreachable_error(timeout_ms) from None
            name = type(request).__name__
            raise DeadlineError(
                f"the broker did not reply to {name} within {timeout_ms} ms"
            ) from None
        finally:
            del self._waiting[call.request_id]

    def _socket_descriptors(self) -> list[int]:
        sockets: tuple[Any, ...] = (self._core.control.socket, self._core.requests.socket)
        return [int(socket.getsockopt(zmq.FD)) for socket in sockets]

    def _schedule_reply_drain(self) -> None:
        # A send may consume the edge that signals an incoming reply.
        if self._core.control.has_replies() or self._core.requests.has_replies():
            asyncio.get_running_loop().call_soon(self._drain_replies)

    def _drain_replies(self) -> None:
        was_registered = self._core.registered
        self._core.keep_registered(boottime_ms())
        while answers := self._core.collect():
            for answer in answers:
                self._deliver_reply(answer)
        if self._core.rejection is not None:
            self._fail_pending_requests(self._core.rejection)
        if self._core.registered and not was_registered:
            self._send_pending_requests()
        if self._waiting and not (was_registered and self._core.registered):
            self._wakeup.set()

    def _deliver_reply(self, answer: ReplyEnvelope) -> None:
        waiting = self._waiting.get(answer.request_id)
        if waiting is None or waiting.answer.done():
            return
        if not protocol.is_unregistered_error(
            answer.reply
        ):  # otherwise the core registers again and resends
            waiting.answer.set_result(answer.reply)

    def _fail_pending_requests(self, error: MeshError) -> None:
        for waiting in self._waiting.values():
            if not waiting.answer.done():
                waiting.answer.set_exception(
                    type(error)(
                        error.marked_detail,
                        hint=error.marked_hint,
                        retry_after_ms=error.retry_after_ms,
                        already=error.already,
                        reason=error.reason,
                    )
                )

    def _send_pending_requests(self) -> None:
        now_ms = boottime_ms()
        for waiting in list(self._waiting.values()):
            if not waiting.answer.done():
                self._core.send_or_resend(waiting.call, now_ms)

    async def _run_heartbeat_and_resend_loop(self) -> None:
        """Maintain the registration, resend unanswered requests and send heartbeats."""
        beat_at = boottime_ms()
        while True:
            now_ms = boottime_ms()
            self._core.keep_registered(now_ms)
            self._send_pending_requests()
            is_due = now_ms >= beat_at or self._state != self._reported_state
            if is_due and self._send_heartbeat():
                every_ms = self._heartbeat_interval_ms()
                beat_at = protocol.align_deadline_ms(now_ms + every_ms, every_ms)
            self._drain_replies()
            await self._wait_for_work(beat_at)

    async def _wait_for_work(self, beat_at: Millis) -> None:
        """Pause the heartbeat and resend loop until its next iteration is due.

        The pause is short while this process is unregistered or a request has yet to be sent.
        Replies arrive through the sockets' descriptors, so sent requests need only a rare check.
        """
        calls = (waiting.call for waiting in self._waiting.values())
        if not (self._core.registered and all(map(self._core.is_in_flight, calls))):
            await asyncio.sleep(POLL_SLICE_MS / 1000)
            return
        self._wakeup.clear()
        self._is_idle = not self._waiting
        pause_ms = beat_at - boottime_ms()
        if not self._is_idle:
            pause_ms = min(pause_ms, RESEND_CHECK_MS)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(POLL_SLICE_MS, pause_ms) / 1000):
                await self._wakeup.wait()

    def _heartbeat_interval_ms(self) -> int:
        return self.welcome.beat_every_ms if self.welcome else BEAT_EVERY_MS

    def _send_heartbeat(self) -> bool:
        self._progress += 1
        beat = WorkerHeartbeat(
            progress=self._progress,
            within_ms=protocol.default_heartbeat_deadline_ms(self._heartbeat_interval_ms()),
            last_success_at=self._last_success,
            last_error=self._last_error,
            state=self._state,
            ports=self._ports,
            quiet=True,
        )
        was_sent = self._core.send_liveness(beat, self._heartbeat_interval_ms())
        if was_sent:
            self._reported_state = self._state
        return was_sent

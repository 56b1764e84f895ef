"""The blocking broker client that workers use.

`ask` survives broker restarts: it resends the request with the same ID until it gets a reply or the
timeout expires, and never blocks longer than that.
"""

from collections.abc import Callable
from types import TracebackType
from typing import Self

import zmq

from broker.client import protocol
from broker.client.channel import Connector, LocalConnector, PlainContext
from broker.client.client_core import ClientCore, PendingRequest
from broker.common.clock import boottime_ms
from broker.common.errors import DeadlineError, MeshError
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.paths import Paths
from broker.common.units import Millis
from broker.wire.base import Reply, Request
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope
from broker.wire.processes.liveness import Goodbye, WorkerHeartbeat, WorkerRegistered

POLL_SLICE_MS = 50
"""The longest single wait in `ask`, which bounds the delay in noticing a disconnect or stop."""

STOP_GRACE_MS = 300
"""The time that a pending request still gets after the process is told to stop."""

GOODBYE_TIMEOUT_MS = 100
BEAT_EVERY_MS = 1000
"""The heartbeat interval until the broker specifies one."""


class BrokerClient:
    """A blocking broker client that sends one request at a time. Not thread-safe.

    Args:
        place: The node's paths for the local broker, or a connector for a remote one.
        service: The service as which this process registers.
        instance: A name that is unique among the service's processes.
        context: A shared ZeroMQ context. If omitted, the client creates and terminates its own.
        stopping: Polled between waits. Once it returns True, a request has `STOP_GRACE_MS` left.
    """

    def __init__(
        self,
        place: Paths | Connector,
        service: Service,
        instance: str,
        *,
        context: PlainContext | None = None,
        stopping: Callable[[], bool] | None = None,
    ) -> None:
        self._own_context: PlainContext | None = None if context else zmq.Context()
        connector = LocalConnector(place) if isinstance(place, Paths) else place
        self._core = ClientCore(
            context or self._own_context or zmq.Context(), connector, service, instance
        )
        self._stopping = stopping or (lambda: False)
        self._has_left = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._has_left |= error is not None  # the broker should notice a crash
        self.close()

    def close(self) -> None:
        """Say goodbye if that has not been done, and close the sockets."""
        if not self._has_left:
            self.goodbye("done")
        self._core.close()
        if self._own_context is not None:
            self._own_context.term()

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

    @property
    def beat_every_ms(self) -> int:
        """The heartbeat interval that the broker requested."""
        return self.welcome.beat_every_ms if self.welcome else BEAT_EVERY_MS

    def descriptors(self) -> tuple[zmq.Socket[bytes], ...]:
        """Return the sockets to poll. Call `collect` when one is readable.

        Call this before every wait, because a client of a remote broker may replace its socket.
        """
        exchange = self._core
        return tuple(dict.fromkeys((exchange.control.socket, exchange.requests.socket)))

    def ask[R: Reply](
        self,
        request: Request,
        kind: type[R],
        *,
        timeout_ms: int = protocol.REQUEST_TIMEOUT_MS,
    ) -> R:
        """Send `request` and return the broker's reply, which must be of type `kind`.

        Raises:
            UnavailableError: The request never reached the broker.
            DeadlineError: The request was sent but timed out, so its outcome is unknown.
            MeshError: The broker returned an error. The subclass matches its code.
            InternalError: The reply has an unexpected type.
        """
        now_ms = boottime_ms()
        call = PendingRequest(protocol.new_request_id(), request, Millis(now_ms + timeout_ms))
        stop_ms: Millis | None = None
        while now_ms < call.deadline_ms:
            self._core.send_or_resend(call, now_ms)
            self._wait_for_socket_activity(call, call.deadline_ms - now_ms)
            for answer in self._core.collect():
                if answer.request_id != call.request_id:
                    continue  # a late reply to an earlier request or a heartbeat
                if not protocol.is_unregistered_error(
                    answer.reply
                ):  # otherwise register again and resend
                    return protocol.unwrap_reply(answer.reply, kind)
            if self._core.rejection is not None:
                raise self._core.rejection
            now_ms = boottime_ms()
            if stop_ms is None and self._stopping():
                stop_ms = Millis(now_ms + STOP_GRACE_MS)
                call.deadline_ms = min(call.deadline_ms, stop_ms)
        raise self._timeout_error(call, timeout_ms)

    def introduce(self, *, timeout_ms: int = protocol.REQUEST_TIMEOUT_MS) -> WorkerRegistered:
        """Register with the broker and return its reply to READY.

        Raises:
            UnavailableError: The broker did not respond in time.
            MeshError: The broker rejected this process.
        """
        deadline = boottime_ms() + timeout_ms
        call = PendingRequest(b"", self._core.client_identity.ready_message(), Millis(deadline))
        while (now_ms := boottime_ms()) < deadline and not self._stopping():
            self._core.keep_registered(now_ms)
            if self._core.registered and self.welcome is not None:
                return self.welcome
            self._wait_for_socket_activity(call, deadline - now_ms)
            self._core.collect()
            if self._core.rejection is not None:
                raise self._core.rejection
        raise self._core.control.unreachable_error(timeout_ms)

    def keep_registered(self) -> bool:
        """Send READY if needed, without blocking; return whether this process is registered."""
        self._core.keep_registered(boottime_ms())
        return self._core.registered

    def post(
        self, request: Request, *, timeout_ms: int = protocol.REQUEST_TIMEOUT_MS
    ) -> bytes | None:
        """Send `request` once without blocking; return its ID, or None if it could not be sent.

        Use `collect` to get the reply.
        """
        now_ms = boottime_ms()
        call = PendingRequest(protocol.new_request_id(), request, Millis(now_ms + timeout_ms))
        self._core.send_or_resend(call, now_ms)
        return call.request_id if call.was_sent else None

    def beat(self, beat: WorkerHeartbeat) -> bool:
        """Send a heartbeat without blocking; return whether it was sent."""
        return self._core.send_liveness(beat, self.beat_every_ms)

    def goodbye(self, reason: str) -> None:
        """Tell the broker that this process is stopping cleanly, and wait briefly for the reply."""
        self._has_left = True
        if self._core.send_liveness(Goodbye(reason=reason), GOODBYE_TIMEOUT_MS):
            self._core.control.socket.poll(GOODBYE_TIMEOUT_MS)

    def collect(self) -> list[ReplyEnvelope]:
        """Return the replies received so far, without blocking.

        The caller can ignore replies to heartbeats and to registration (READY) messages.
        """
        return self._core.collect()

    def _wait_for_socket_activity(self, call: PendingRequest, remaining_ms: int) -> None:
        flags = dict.fromkeys(self.descriptors(), zmq.POLLIN)
        blocked = self._core.blocking_channel(call)
        if blocked is not None:
            flags[blocked.socket] = zmq.POLLIN | zmq.POLLOUT
        zmq.zmq_poll([*flags.items()], min(POLL_SLICE_MS, remaining_ms))

    def _timeout_error(self, call: PendingRequest, timeout_ms: int) -> MeshError:
        if not call.was_sent:
            return self._core.control.unreachable_error(timeout_ms)
        name = type(call.request).__name__
        return DeadlineError(f"the broker did not reply to {name} within {timeout_ms} ms")

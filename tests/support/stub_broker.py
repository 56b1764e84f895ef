"""A fake broker that binds the three real sockets and answers from a table.

`StubBroker(paths, {GetNode: lambda call: NodeView(...)})` records every request and has default
replies for registration and heartbeats. A handler may raise a `MeshError`, which becomes a
`ErrorReply`, or return None to send no reply. As with the real broker, clients must send READY
first.
"""

import queue
import secrets
import threading
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Any, Self

import zmq

from broker.client.protocol import RESEND_INTERVAL_MS
from broker.common.errors import ErrorCode, MeshError
from broker.common.runtime.paths import Paths
from broker.common.runtime.sockets import (
    bind_control_router,
    bind_event_publisher,
    bind_request_router,
)
from broker.wire.base import Ack, ErrorReply, Reply, Request
from broker.wire.cluster.forwarding import CheckReplication, ReplicationVerdict
from broker.wire.codec import convert_error_to_reply, decode_request_envelope, encode
from broker.wire.messages import AnyEvent, ReplyEnvelope, RequestEnvelope
from broker.wire.node import GetNode, NodeView
from broker.wire.people.dashboard import CheckDashboardSession
from broker.wire.processes.liveness import (
    Goodbye,
    RegisterWorker,
    WorkerHeartbeat,
    WorkerHeartbeatReply,
    WorkerRegistered,
)
from broker.wire.processes.watchdog import OverdueProcessesView, ReportProcesses
from tests.support.polling import PATIENCE_S, eventually

Respond = Callable[[Any], Reply | None]


def make_unenrolled_node_view(host: str = "stub", **changes: Any) -> NodeView:
    """Return the view of a node that is not in a mesh. `changes` overrides fields."""
    fields: dict[str, Any] = {
        "host": host,
        "role": "none",
        "ca": "absent",
        "term": 0,
        "sequence": 0,
        "bundle_sequence": 0,
        "mesh": None,
    }
    return NodeView(**{**fields, **changes})


class StubBroker:
    """A fake broker in a background thread. Use it as a context manager."""

    def __init__(
        self,
        paths: Paths,
        answers: Mapping[type[Request], Respond] | None = None,
        *,
        beat_every_ms: int = 100,
    ) -> None:
        self.paths = paths
        self.answers: dict[type[Request], Respond] = dict(answers or {})
        self.calls: list[RequestEnvelope] = []
        self.identities: list[bytes] = []
        self.channels: list[str] = []
        self.silent = False
        self.boot_id = ""
        self._beat_every_ms = beat_every_ms
        self._registered: dict[bytes, RegisterWorker] = {}
        self.answered: dict[bytes, tuple[RequestEnvelope, Reply]] = {}
        self._outbox: queue.Queue[list[bytes]] = queue.Queue()
        self._deferred_replies: queue.Queue[tuple[str, list[bytes]]] = queue.Queue()
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._bound = threading.Event()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    def start(self) -> None:
        """Bind the sockets with a new boot ID and no registered workers."""
        self.boot_id = secrets.token_hex(8)
        self._registered.clear()
        self.answered.clear()
        self._stopping.clear()
        self._bound.clear()
        self._thread = threading.Thread(target=self._serve, name="stub-broker", daemon=True)
        self._thread.start()
        assert self._bound.wait(PATIENCE_S), "the stub broker could not bind"

    def stop(self) -> None:
        """Close the sockets and stop the thread."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(PATIENCE_S)
            assert not self._thread.is_alive(), "the stub broker did not stop"
            self._thread = None

    def restart(self) -> None:
        """Restart with a new boot ID and no registered workers."""
        self.stop()
        self.start()

    def clear_registrations(self) -> None:
        """Drop all worker registrations but keep the boot ID."""
        self._registered.clear()

    def publish(self, event: AnyEvent) -> None:
        """Publish an event. It is lost if no subscriber is connected yet."""
        tag = str(type(event).__struct_config__.tag)
        self._outbox.put([tag.encode(), *encode(event)])

    def publish_raw(self, frames: list[bytes]) -> None:
        """Send arbitrary frames to the subscribers."""
        self._outbox.put(frames)

    def answer_later(self, call: RequestEnvelope, reply: Reply) -> None:
        """Send the deferred reply to a request whose handler returned None."""
        index = self.calls.index(call)
        answer = ReplyEnvelope(request_id=call.request_id, reply=reply)  # type: ignore[arg-type]  # any reply
        self._deferred_replies.put(
            (self.channels[index], [self.identities[index], *encode(answer)])
        )

    def publish_until(self, event: AnyEvent, probe: Callable[[], object]) -> None:
        """Publish `event` repeatedly until `probe` is true, because subscribing takes a moment."""

        def publish_and_check() -> bool:
            if not probe():
                self.publish(event)
            return bool(probe())

        eventually(publish_and_check)

    def received_requests[Q: Request](self, kind: type[Q]) -> list[Q]:
        """Return the requests of one kind in order, with the repeats of unanswered ones."""
        return [call.request for call in list(self.calls) if isinstance(call.request, kind)]

    @property
    def registered_workers(self) -> list[RegisterWorker]:
        """The READY messages of the currently registered workers."""
        return list(self._registered.values())

    def _serve(self) -> None:
        with zmq.Context() as context:
            control = bind_control_router(context, self.paths.control_socket)
            ordinary = bind_request_router(context, self.paths.requests_socket)
            events = bind_event_publisher(context, self.paths.events_socket)
            self._bound.set()
            with control, ordinary, events:
                while not self._stopping.is_set():
                    self._run_iteration(control, ordinary, events)

    def _run_iteration(
        self,
        control: zmq.Socket[bytes],
        ordinary: zmq.Socket[bytes],
        events: zmq.Socket[bytes],
    ) -> None:
        while not self._outbox.empty():
            events.send_multipart(self._outbox.get())
        while not self._deferred_replies.empty():
            channel, frames = self._deferred_replies.get()
            (control if channel == "control" else ordinary).send_multipart(frames)
        zmq.zmq_poll([(control, zmq.POLLIN), (ordinary, zmq.POLLIN)], 5)
        for channel, socket in (("control", control), ("requests", ordinary)):
            while socket.poll(0):
                self._handle_one_request(channel, socket)

    def _handle_one_request(self, channel: str, socket: zmq.Socket[bytes]) -> None:
        identity, *frames = socket.recv_multipart()
        if self.silent:
            return
        try:
            call = decode_request_envelope(frames)
        except MeshError:
            return
        reply = self._find_earlier_reply(call)
        if isinstance(call.request, CheckReplication) and CheckReplication not in self.answers:
            reply = ReplicationVerdict()  # it follows every change, and is kept out of `calls`
        if reply is None:
            self.identities.append(identity)
            self.channels.append(channel)
            self.calls.append(call)  # last, so that no thread sees a call without its sender
            reply = self._build_reply(identity, call.request)
            if reply is not None and not isinstance(reply, ErrorReply):
                self.answered[call.request_id] = call, reply
        if reply is None:
            return
        answer = ReplyEnvelope(request_id=call.request_id, reply=reply)  # type: ignore[arg-type]  # any reply
        try:
            socket.send_multipart([identity, *encode(answer)], zmq.NOBLOCK)
        except zmq.ZMQError:
            return  # the client has disconnected

    def _find_earlier_reply(self, call: RequestEnvelope) -> Reply | None:
        """Return the reply to a request that was resent only because this thread was slow.

        A resent request has less time left. A caller that reuses an ID starts a new timeout.
        """
        if call.request_id not in self.answered:
            return None
        first, reply = self.answered[call.request_id]
        is_resent = call.ttl_ms <= first.ttl_ms - RESEND_INTERVAL_MS
        return reply if is_resent or isinstance(reply, WorkerRegistered) else None

    def _build_reply(self, identity: bytes, request: Request) -> Reply | None:
        if identity not in self._registered and not isinstance(
            request, RegisterWorker | WorkerHeartbeat
        ):
            return ErrorReply(code=ErrorCode.UNREGISTERED.value, detail="send READY first")
        respond = self.answers.get(type(request))
        try:
            reply = respond(request) if respond else self._default_reply(identity, request)
        except MeshError as error:
            return convert_error_to_reply(error)
        if isinstance(request, RegisterWorker) and isinstance(reply, WorkerRegistered):
            self._registered[identity] = request
        return reply

    def _default_reply(self, identity: bytes, request: Request) -> Reply | None:
        match request:
            case RegisterWorker():
                return WorkerRegistered(
                    broker_boot_id=self.boot_id, beat_every_ms=self._beat_every_ms, node="stub"
                )
            case WorkerHeartbeat(quiet=True) if identity in self._registered:
                return None
            case WorkerHeartbeat():
                return WorkerHeartbeatReply(
                    broker_boot_id=self.boot_id, registered=identity in self._registered
                )
            case Goodbye():
                self._registered.pop(identity, None)
                return Ack()
            case CheckDashboardSession():
                return Ack()
            case GetNode():
                return make_unenrolled_node_view()
            case ReportProcesses():
                return OverdueProcessesView(overdue=())
            case _:
                return ErrorReply(
                    code=ErrorCode.UNKNOWN_KIND.value,
                    detail=f"the stub has no answer to {type(request).__name__}",
                )

"""Run the main loop of an in-process broker over fake sockets."""

import secrets
from dataclasses import dataclass
from typing import Any, cast

import zmq

from broker.server.engine.core.batch import Batch
from broker.server.engine.core.dispatch import IncomingMessage, OutgoingReply
from broker.server.engine.core.loop import BrokerLoop
from broker.server.periodic import PeriodicTasks
from broker.wire.base import Request
from broker.wire.codec import decode_reply_envelope, encode
from broker.wire.messages import RequestEnvelope
from tests.support.mesh.in_process_broker import (
    InProcessBroker,
)


@dataclass(frozen=True)
class FakeIdentityFrame:
    """A fake ZeroMQ identity frame from an already registered process."""

    bytes: bytes
    more: bool = True

    def get(self, _option: str) -> str:
        """Return an empty peer address, since test workers register without one."""
        return ""


class FakeRouterSocket:
    """A fake ROUTER socket that holds queued incoming messages and records sent ones."""

    def __init__(self) -> None:
        self.waiting: list[list[bytes]] = []
        self.sent: list[list[bytes]] = []
        self._frames: list[bytes] = []

    def getsockopt(self, option: int) -> int:
        """Return the poll events; the socket is always writable."""
        assert option == zmq.EVENTS
        return zmq.POLLOUT | (zmq.POLLIN if self.waiting else 0)

    def recv(self, _flags: int, *, copy: bool) -> FakeIdentityFrame:
        """Return the identity frame of the next message, or raise `zmq.Again`."""
        assert not copy
        if not self.waiting:
            raise zmq.Again
        return FakeIdentityFrame(self.waiting[0].pop(0))

    def recv_multipart(self, _flags: int) -> list[bytes]:
        """Return the rest of the message."""
        return self.waiting.pop(0)

    def send(self, frame: bytes, flags: int) -> None:
        """Record the outgoing message once it is complete."""
        self._frames.append(frame)
        if not flags & zmq.SNDMORE:
            self.sent.append(self._frames)
            self._frames = []

    def queue_request(self, identity: bytes, number: int, request: Request) -> None:
        """Queue a request whose ID encodes `number`."""
        call = RequestEnvelope(number.to_bytes(16), 5000, cast("Any", request))
        self.waiting.append([identity, *encode(call)])

    def sent_replies(self) -> dict[int, object]:
        """Return the sent replies, keyed by request number."""
        answers = [decode_reply_envelope(frames[1:]) for frames in self.sent]
        return {int.from_bytes(answer.request_id): answer.reply for answer in answers}


def make_broker_loop_with_fake_sockets(
    broker: InProcessBroker,
) -> tuple[BrokerLoop, FakeRouterSocket, FakeRouterSocket]:
    """Return a loop with its control and request sockets."""
    control, requests, events = FakeRouterSocket(), FakeRouterSocket(), FakeRouterSocket()
    sockets = {"control": control, "requests": requests, "events": events}
    return (
        BrokerLoop(broker.dispatcher, PeriodicTasks(broker.subsystems), **cast("Any", sockets)),
        control,
        requests,
    )


def dispatch_in_batch(
    broker: InProcessBroker, batch: Batch, identity: bytes, request: Request
) -> OutgoingReply:
    """Dispatch one request in an open batch and return its pending reply."""
    frames = encode(RequestEnvelope(secrets.token_bytes(16), 1, cast("Any", request)))
    entry = broker.dispatcher.dispatch(batch, IncomingMessage(cast("Any", None), identity, frames))
    assert entry is not None
    return entry

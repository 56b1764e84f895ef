"""Non-blocking subscription to broker events. A lost event causes only a delay, not an error."""

from types import TracebackType
from typing import Any, Self

import zmq

from broker.client.channel import PlainContext
from broker.common.errors import MeshError
from broker.common.runtime.paths import Paths
from broker.common.runtime.sockets import connect_event_subscriber
from broker.wire.base import Event
from broker.wire.codec import decode_event
from broker.wire.messages import AnyEvent


def event_topics(kinds: tuple[type[Event], ...]) -> tuple[bytes, ...]:
    """Return the ZeroMQ subscription topics for these event types."""
    return tuple(str(kind.__struct_config__.tag).encode() for kind in kinds)


def try_decode_event(frames: list[bytes]) -> AnyEvent | None:
    """Decode `[topic, version, body]` frames to an event; return None if they are malformed."""
    try:
        return decode_event(frames[1:])
    except MeshError:
        return None


class Subscription:
    """A subscription to some event types. Poll `socket`, then call `receive` until it is None."""

    def __init__(
        self,
        paths: Paths,
        kinds: tuple[type[Event], ...],
        *,
        context: PlainContext | None = None,
    ) -> None:
        self._own_context: PlainContext | None = None if context else zmq.Context()
        self.socket: zmq.Socket[bytes] = connect_event_subscriber(
            context or self._own_context or zmq.Context(), paths.events_socket, event_topics(kinds)
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket, and the ZeroMQ context if this object created it."""
        self.socket.close(linger=0)
        if self._own_context is not None:
            self._own_context.term()

    def receive(self) -> AnyEvent | None:
        """Return the next queued event, or None. Malformed messages are dropped."""
        while True:
            try:
                frames: Any = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return None
            event = try_decode_event(frames)
            if event is not None:
                return event

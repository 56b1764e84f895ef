"""A ZeroMQ connection to the broker that tracks whether it is connected."""

from typing import Any, Protocol

import zmq

from broker.client.protocol import WaitingForLedgerError, broker_unavailable_error
from broker.common.errors import MeshError, UnavailableError
from broker.common.runtime.paths import Paths
from broker.common.runtime.sockets import connect_dealer, send_frames

__all__ = [
    "READABLE",
    "WRITABLE",
    "Channel",
    "Connector",
    "LocalChannel",
    "LocalConnector",
    "PlainContext",
    "WaitingForLedgerError",
]

PlainContext = zmq.Context["zmq.Socket[bytes]"]
READABLE = int(zmq.POLLIN)
WRITABLE = int(zmq.POLLOUT)
"""Plain integers, because enum flag operations take longer than the socket query itself."""


class Channel:
    """A DEALER socket and the number of times it has connected.

    `rejection` is the reason the broker refused the connection, if known.
    """

    def __init__(self, socket: zmq.Socket[bytes]) -> None:
        self.socket = socket
        self.rejection: MeshError | None = None
        self.connected = False
        self.connections = 0

    def check_connection(self) -> bool:
        """Update the connection state and return whether the broker is connected."""
        writable = bool(self._socket_event_flags() & WRITABLE)
        if writable and not self.connected:
            self.connections += 1
        self.connected = writable
        return writable

    def send(self, frames: list[bytes]) -> bool:
        """Send `frames` without blocking.

        Return False, queuing nothing, if that is not possible.
        """
        try:
            send_frames(self.socket, frames)
        except zmq.Again:
            return False
        return True

    def receive(self) -> list[bytes] | None:
        """Return the frames of the next reply, or None if there is none."""
        if not self.has_replies():
            return None  # this check costs less than half of a failed recv
        try:
            return self.socket.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return None

    def has_replies(self) -> bool:
        """Return whether a reply is ready to be received."""
        return bool(self._socket_event_flags() & READABLE)

    def _socket_event_flags(self) -> int:
        events: Any = self.socket.getsockopt(zmq.EVENTS)
        return int(events)

    def unreachable_error(self, timeout_ms: int) -> UnavailableError:
        """Build the error for a request that never reached the broker."""
        return broker_unavailable_error(timeout_ms)

    def close(self) -> None:
        """Close the socket, discarding unsent messages."""
        self.socket.close(linger=0)


class LocalChannel(Channel):
    """A channel to the broker of the node at `paths`."""

    def __init__(self, socket: zmq.Socket[bytes], paths: Paths) -> None:
        super().__init__(socket)
        self.paths = paths


class Connector(Protocol):
    """Opens a client's channels to a broker."""

    def open_channels(self, context: PlainContext, identity: bytes) -> tuple[Channel, Channel]:
        """Start connecting and return the control and request channels, which may be the same."""
        ...


class LocalConnector:
    """Connects to the local broker through the two sockets in its run directory."""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths

    def open_channels(self, context: PlainContext, identity: bytes) -> tuple[Channel, Channel]:
        """Open both channels with one identity, so that READY on one registers both."""
        paths = self._paths
        return (
            LocalChannel(connect_dealer(context, paths.control_socket, identity), paths),
            LocalChannel(connect_dealer(context, paths.requests_socket, identity), paths),
        )

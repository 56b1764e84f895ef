"""Connect to a broker on another host, using one CURVE connection over TCP for both channels.

The client trusts only the broker whose public key it received over mutual TLS. It tries one address
at a time and never resolves names. See ZeroMQ RFC 26/CurveZMQ.

Reconnection rules:
1. libzmq never retries after the broker rejects the client's key. Because access may be granted
   later, the client retries with a new socket, at most once per second.
2. Each new socket has a new routing identity. The broker may keep the old connection for a while
   and would ignore a second one with the same identity.
3. A connected client that gets no reply within `REPLY_TIMEOUT_MS` opens a new socket.
"""

from typing import override

import msgspec
import zmq
from zmq.utils.monitor import parse_monitor_message

from broker.client.channel import Channel, PlainContext
from broker.common.clock import boottime_ms
from broker.common.errors import ForbiddenError, UnavailableError
from broker.common.runtime import sockets
from broker.common.runtime.zmq_curve_keys import CurveKeyPair
from broker.common.sentences import Command
from broker.common.units import Millis
from broker.wire.hostname import is_ip_address

AUTH_RETRY_MS = 1_000
REPLY_TIMEOUT_MS = 10_000
MONITOR_EVENTS_MAX = 100
_AUTH_FAILED = zmq.Event.HANDSHAKE_FAILED_AUTH
_HANDSHAKE_FAILED = zmq.Event.HANDSHAKE_FAILED_NO_DETAIL | zmq.Event.HANDSHAKE_FAILED_PROTOCOL
_HANDSHAKE_SUCCEEDED = zmq.Event.HANDSHAKE_SUCCEEDED
_EVENTS = _AUTH_FAILED | _HANDSHAKE_FAILED | _HANDSHAKE_SUCCEEDED


class RemoteEndpoint(msgspec.Struct, frozen=True):
    """The address and keys of a remote broker's worker port. Pass it to `BrokerClient`.

    Args:
        addresses: IP addresses in order of preference. Host names are ignored.
        port: The broker's `[listen] workers` port.
        server_key: The broker's CURVE public key as 64 hexadecimal digits.
        pair: The CURVE key pair of this host's workers.

    Raises:
        UnavailableError: `addresses` contains no IP address.
    """

    addresses: tuple[str, ...]
    port: int
    server_key: str
    pair: CurveKeyPair

    def __post_init__(self) -> None:
        if not self.ip_addresses:
            raise UnavailableError(
                "the CA advertises no IP address for remote renewal workers",
                hint="set [node] addresses on the CA",
            )

    @property
    def ip_addresses(self) -> tuple[str, ...]:
        """The entries of `addresses` that are IP addresses."""
        return tuple(address for address in self.addresses if is_ip_address(address))

    def open_channels(self, context: PlainContext, identity: bytes) -> tuple[Channel, Channel]:
        """Open one channel and return it as both the control and the request channel."""
        channel = RemoteChannel(context, self, identity)
        return channel, channel


class RemoteChannel(Channel):
    """A CURVE connection that replaces its socket after a rejection or timeout."""

    def __init__(self, context: PlainContext, endpoint: RemoteEndpoint, identity: bytes) -> None:
        self._context = context
        self._endpoint = endpoint
        self._identity = identity
        self._sockets_opened = 0
        self._address_index = 0
        self._handshake_failed = False
        self._refused_ms: Millis | None = None
        self._awaiting_reply_since_ms: Millis | None = None
        self._last_connected_ms = boottime_ms()
        super().__init__(self._new_socket())

    @override
    def check_connection(self) -> bool:
        """Return whether the broker is connected, first replacing the socket if necessary."""
        now_ms = boottime_ms()
        self._read_monitor_events(now_ms)
        writable = super().check_connection()
        if writable:
            self._last_connected_ms = now_ms
        if self._should_reconnect(now_ms, writable=writable):
            self._reopen_socket(now_ms)
            return super().check_connection()
        return writable

    @override
    def send(self, frames: list[bytes]) -> bool:
        """Send `frames` and start the reply timeout; return whether they were sent."""
        sent = super().send(frames)
        if sent and self._awaiting_reply_since_ms is None:
            self._awaiting_reply_since_ms = boottime_ms()
        return sent

    @override
    def receive(self) -> list[bytes] | None:
        """Return the frames of the next reply, or None if there is none."""
        frames = super().receive()
        if frames is not None:
            self._awaiting_reply_since_ms = None
        return frames

    @override
    def unreachable_error(self, timeout_ms: int) -> UnavailableError:
        """Build the error for a request that never reached the broker."""
        if self._handshake_failed:
            return UnavailableError(
                f"the broker at {self._format_endpoint()} did not complete the CURVE handshake",
                hint="the broker's key may have changed; this host will fetch it again",
            )
        return UnavailableError(
            f"the broker at {self._format_endpoint()} did not respond within {timeout_ms} ms",
            hint="check that the CA is running, has [listen] workers set, and is not "
            "blocked by a firewall",
        )

    @override
    def close(self) -> None:
        """Close the connection, discarding unsent messages. Safe to call more than once."""
        if self.socket.closed:
            return
        self.socket.disable_monitor()
        self._monitor.close(linger=0)
        self.socket.close(linger=0)

    def _should_reconnect(self, now_ms: Millis, *, writable: bool) -> bool:
        if self._refused_ms is not None:
            return now_ms - self._refused_ms >= AUTH_RETRY_MS
        if writable:
            return (
                self._awaiting_reply_since_ms is not None
                and now_ms - self._awaiting_reply_since_ms >= REPLY_TIMEOUT_MS
            )
        has_other_addresses = len(self._endpoint.ip_addresses) > 1
        return (
            has_other_addresses and now_ms - self._last_connected_ms >= sockets.REMOTE_HANDSHAKE_MS
        )

    def _reopen_socket(self, now_ms: Millis) -> None:
        self.close()
        self._address_index += 1
        self._refused_ms = self._awaiting_reply_since_ms = self.rejection = None
        self._last_connected_ms = now_ms
        self.connected = False
        self.socket = self._new_socket()

    def _new_socket(self) -> zmq.Socket[bytes]:
        suffix = f"/{self._sockets_opened}".encode() if self._sockets_opened else b""
        self._sockets_opened += 1
        endpoint = self._endpoint
        socket = sockets.create_remote_dealer(
            self._context, endpoint.pair, endpoint.server_key, self._identity + suffix
        )
        self._monitor = sockets.open_socket_event_monitor(self._context, socket, _EVENTS)
        sockets.connect_tcp(socket, self._current_address(), endpoint.port)
        return socket

    def _read_monitor_events(self, now_ms: Millis) -> None:
        for _ in range(MONITOR_EVENTS_MAX):
            try:
                event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))["event"]
            except zmq.Again:
                return
            if event == _AUTH_FAILED:
                self._refused_ms = now_ms
                self.rejection = ForbiddenError(
                    f"the broker at {self._format_endpoint()} rejected the key of this host's "
                    "renewal "
                    "workers",
                    hint=Command("certmesh worker enroll HOST", on="the CA"),
                )
            self._handshake_failed = event != _HANDSHAKE_SUCCEEDED

    def _current_address(self) -> str:
        addresses = self._endpoint.ip_addresses
        return addresses[self._address_index % len(addresses)]

    def _format_endpoint(self) -> str:
        address = self._current_address()
        return (
            f"[{address}]:{self._endpoint.port}"
            if ":" in address
            else f"{address}:{self._endpoint.port}"
        )

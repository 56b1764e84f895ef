"""The non-blocking core of both broker clients: two channels, registration and resends.

Ordering rules:
1. READY is sent on the control channel before anything else, and again after a reconnect, after an
   `unregistered` error, and when the broker's boot ID changes.
2. A request is sent once the broker has replied to READY. It is resent after `RESEND_INTERVAL_MS`
   without a reply, and immediately after a reconnect (the sockets are writable only while
   connected) or a new reply to READY.
3. Any message on either channel shows that the broker is alive.
4. A reply that this version cannot decode fails its request immediately, so the caller does not
   wait for a reply that has already arrived.
"""

import msgspec
from msgspec.structs import replace

from broker.client import protocol
from broker.client.channel import Channel, Connector, PlainContext
from broker.common.clock import boottime_ms
from broker.common.errors import MeshError, UnsupportedVersionError
from broker.common.runtime.metrics import MetricsRecorder
from broker.common.units import Millis
from broker.wire.base import ErrorReply, Request
from broker.wire.codec import convert_error_to_reply, decode_reply_envelope, extract_request_id
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope
from broker.wire.monitoring.metrics import Metric
from broker.wire.processes.liveness import (
    Goodbye,
    WorkerHeartbeat,
    WorkerHeartbeatReply,
    WorkerRegistered,
)

REPLY_BATCH_MAX = 1000
"""The most replies read per channel at once, so that a flood cannot block the caller."""

READY_TTL_MS = 5000

OUTDATED_MS = 3_000
"""A process exits once its wire version has been rejected for this long.

This exceeds supervisord's `startsecs`, so the exit never counts as FATAL, but is short enough for
an upgrade.
"""


class PendingRequest(msgspec.Struct):
    """A request that awaits its reply. If `sent_ms` is None, it is sent as soon as possible."""

    request_id: bytes
    request: Request
    deadline_ms: Millis
    sent_ms: Millis | None = None
    connection: int = 0
    welcomes: int = 0
    was_sent: bool = False


class ClientCore:
    """Sends, resends and receives messages and keeps the process registered. Not thread-safe."""

    def __init__(
        self, context: PlainContext, connector: Connector, service: Service, instance: str
    ) -> None:
        self.client_identity: protocol.ClientIdentity = protocol.new_client_identity(
            service, instance
        )
        identity = self.client_identity.identity
        self.control, self.requests = connector.open_channels(context, identity)
        self.meter = MetricsRecorder()
        self.welcome: WorkerRegistered | None = None
        self.welcomes = 0
        self.registered = False
        self.heard_ms: Millis | None = None
        self._rejection: MeshError | None = None
        self._pending_ready: PendingRequest | None = None
        self._outdated_ms: Millis | None = None

    @property
    def rejection(self) -> MeshError | None:
        """The error with which the broker rejected this process, if any."""
        return self._rejection or self.control.rejection

    def is_outdated(self, now_ms: Millis) -> bool:
        """Whether the broker has rejected this process's wire version for `OUTDATED_MS`.

        Waiting does not help: either this process or the broker is not running the installed
        version.
        """
        return self._outdated_ms is not None and now_ms - self._outdated_ms >= OUTDATED_MS

    def record_iteration(self, took_ms: int) -> None:
        """Record the duration of one loop iteration."""
        instance = self.client_identity.instance
        self.meter.observe_duration_ms(Metric.WORKER_ITERATION_DURATION_SECONDS, took_ms, instance)

    def close(self) -> None:
        """Close both sockets, discarding unsent messages."""
        self.control.close()
        self.requests.close()

    def channel_for(self, request: Request) -> Channel:
        """Return the control channel for urgent requests, and the request channel otherwise."""
        return self.control if isinstance(request, protocol.URGENT) else self.requests

    def send_or_resend(self, call: PendingRequest, now_ms: Millis) -> None:
        """Send or resend `call` if it is due, registering with the broker first if needed."""
        self.keep_registered(now_ms)
        if self.registered:
            self._send_when_due(call, now_ms)

    def keep_registered(self, now_ms: Millis) -> None:
        """Send READY if this process is unregistered and no attempt is in flight."""
        previous_connections = self.control.connections
        if not self.control.check_connection() or self.control.connections != previous_connections:
            self.registered = False
        if self.registered:
            return
        if self._pending_ready is None:
            deadline = Millis(now_ms + READY_TTL_MS)
            self._pending_ready = PendingRequest(
                protocol.new_request_id(), self.client_identity.ready_message(), deadline
            )
        self._pending_ready.deadline_ms = Millis(now_ms + READY_TTL_MS)
        if self._send_when_due(self._pending_ready, now_ms):
            self._rejection = None

    def send_liveness(self, request: WorkerHeartbeat | Goodbye, ttl_ms: int) -> bool:
        """Send a heartbeat or goodbye without waiting for a reply; return whether it was sent.

        The message carries the pending metric samples. If it is not sent, they are kept.
        """
        if not self.registered:
            return False
        readings = self.meter.read_and_reset_samples()
        message = replace(request, readings=readings)
        was_sent = self.control.send(
            protocol.encode_request(protocol.new_request_id(), message, ttl_ms)
        )
        if not was_sent:
            self.meter.merge_samples(readings)
        return was_sent

    def blocking_channel(self, call: PendingRequest) -> Channel | None:
        """Return the disconnected channel that prevents `call` from being sent, if any."""
        if not self.control.connected:
            return self.control
        channel = self.channel_for(call.request)
        return None if channel.connected or not self.registered else channel

    def is_in_flight(self, call: PendingRequest) -> bool:
        """Return whether `call` was sent over the current connection and registration."""
        connections = self.channel_for(call.request).connections
        is_current = (call.connection, call.welcomes) == (connections, self.welcomes)
        return call.sent_ms is not None and is_current

    def collect(self) -> list[ReplyEnvelope]:
        """Return the available replies and update the registration state from them."""
        answers = []
        for channel in (self.control, self.requests):
            for _ in range(REPLY_BATCH_MAX):
                frames = channel.receive()
                if frames is None:
                    break
                answers += _decode_reply(frames)
        for answer in answers:
            self._update_registration(answer)
        return answers

    def _send_when_due(self, call: PendingRequest, now_ms: Millis) -> bool:
        channel = self.channel_for(call.request)
        if not channel.check_connection():
            return False
        due = (
            not self.is_in_flight(call)
            or now_ms - (call.sent_ms or 0) >= protocol.RESEND_INTERVAL_MS
        )
        ttl_ms = max(1, call.deadline_ms - now_ms)
        if not due or not channel.send(
            protocol.encode_request(call.request_id, call.request, ttl_ms)
        ):
            return False
        call.sent_ms = now_ms
        call.was_sent = True
        call.connection = channel.connections
        call.welcomes = self.welcomes
        return True

    def _update_registration(self, answer: ReplyEnvelope) -> None:
        self.heard_ms = boottime_ms()
        reply = answer.reply
        is_ready_reply = (
            self._pending_ready is not None and answer.request_id == self._pending_ready.request_id
        )
        if isinstance(reply, WorkerRegistered) and is_ready_reply:
            self.welcome = reply
            self.registered = True
            self.welcomes += 1
            self._rejection = None
            self._pending_ready = None
            self._outdated_ms = None
        elif isinstance(reply, WorkerHeartbeatReply):
            self._check_heartbeat_reply(reply)
        elif protocol.is_unregistered_error(reply):
            self.registered = False
        elif is_ready_reply and isinstance(reply, ErrorReply):
            self._rejection = protocol.error_from_fault(reply)
            if not isinstance(self._rejection, UnsupportedVersionError):
                self._outdated_ms = None
            elif self._outdated_ms is None:
                self._outdated_ms = self.heard_ms

    def _check_heartbeat_reply(self, reply: WorkerHeartbeatReply) -> None:
        """Mark this process as unregistered if the broker has restarted or forgotten it."""
        is_same_broker = (
            self.welcome is not None and self.welcome.broker_boot_id == reply.broker_boot_id
        )
        if not (reply.registered and is_same_broker):
            self.registered = False


def _decode_reply(frames: list[bytes]) -> list[ReplyEnvelope]:
    """Decode a reply. An undecodable one becomes an `ErrorReply`, or is dropped if it has no ID."""
    try:
        return [decode_reply_envelope(frames)]
    except MeshError as error:
        request_id = extract_request_id(frames)
        return (
            [] if request_id is None else [ReplyEnvelope(request_id, convert_error_to_reply(error))]
        )

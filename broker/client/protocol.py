"""Protocol helpers shared by both broker clients: identity, READY, encoding and errors.

A request keeps its ID when it is resent, so the broker can return its stored reply. This is the
Lazy Pirate pattern from the ZeroMQ guide.
"""

import os

import msgspec

from broker.common import errors
from broker.common.sentences import Command, Sentence
from broker.common.units import Millis
from broker.wire.base import ErrorReply, Reply, Request
from broker.wire.codec import MESSAGE_BYTES_MAX, WIRE_VERSION, encode
from broker.wire.hosts.roster import RecordHeartbeat
from broker.wire.ids import Service
from broker.wire.messages import RequestEnvelope
from broker.wire.node import GetNode
from broker.wire.processes.liveness import (
    HEARTBEATS_PER_DEADLINE,
    Goodbye,
    RegisterWorker,
    WorkerHeartbeat,
)
from broker.wire.processes.watchdog import ReportProcesses
from broker.wire.reasons import Reason

URGENT: tuple[type[Request], ...] = (
    RegisterWorker,
    WorkerHeartbeat,
    Goodbye,
    GetNode,
    RecordHeartbeat,
    ReportProcesses,
)
"""Requests sent on the control channel, which the broker reads first."""

REQUEST_TIMEOUT_MS = 5000
RESEND_INTERVAL_MS = 1000
"""An unanswered request is resent after this long, in case the broker was killed."""

HEARTBEAT_DEADLINE_MS_MIN = 1000
START_HINT = Sentence(t"start it with `{Command('certmesh up')}`")


class WaitingForLedgerError(errors.UnavailableError):
    """The broker process is running but has not been able to open its database yet."""


class ClientIdentity(msgspec.Struct, frozen=True):
    """Identifies one run of one instance of a service to the broker."""

    service: Service
    instance: str
    boot_id: str
    identity: bytes

    def ready_message(self) -> RegisterWorker:
        """Build the READY message that registers this process with the broker."""
        return RegisterWorker(
            service=self.service,
            instance=self.instance,
            boot_id=self.boot_id,
            pid=os.getpid(),
            wire=WIRE_VERSION,
        )


def new_client_identity(service: Service, instance: str) -> ClientIdentity:
    """Create a client identity with a random boot ID and a unique routing ID."""
    name = f"{service.value}/{instance}/{os.getpid()}/{os.urandom(4).hex()}"
    return ClientIdentity(service, instance, os.urandom(8).hex(), name.encode())


def new_request_id() -> bytes:
    """Return 16 random bytes."""
    return os.urandom(16)


def encode_request(request_id: bytes, request: Request, ttl_ms: int) -> list[bytes]:
    """Encode a request as ZeroMQ frames.

    Raises:
        OversizedMessageError: The request exceeds the broker's size limit.
    """
    frames = encode(RequestEnvelope(request_id=request_id, ttl_ms=ttl_ms, request=request))
    if len(frames[1]) > MESSAGE_BYTES_MAX:
        raise errors.OversizedMessageError(f"the request is too large ({len(frames[1])} bytes)")
    return frames


def unwrap_reply[R: Reply](reply: Reply, reply_type: type[R]) -> R:
    """Return `reply` if it has the expected type, or raise the error it contains.

    Raises:
        MeshError: The reply is a `ErrorReply`. The subclass matches its error code.
        InternalError: The reply has an unexpected type or an unknown error code.
    """
    if isinstance(reply, ErrorReply):
        raise error_from_fault(reply)
    if not isinstance(reply, reply_type):
        raise errors.InternalError(f"expected {reply_type.__name__}, got {type(reply).__name__}")
    return reply


def error_from_fault(fault: ErrorReply) -> errors.MeshError:
    """Convert an `ErrorReply` to the `MeshError` subclass for its code."""
    try:
        error_class = errors.map_error_codes_to_classes()[errors.ErrorCode(fault.code)]
    except ValueError, KeyError:
        error_class = errors.InternalError
    if error_class is errors.UnavailableError and fault.reason == Reason.LEDGER_AWAITED:
        error_class = WaitingForLedgerError
    return error_class(
        fault.marked_detail,
        hint=fault.marked_hint,
        retry_after_ms=fault.retry_after_ms,
        already=fault.already,
        reason=fault.reason,
        names=fault.names,
    )


def default_heartbeat_deadline_ms(beat_every_ms: int) -> int:
    """Return the default time until a worker's next heartbeat counts as overdue."""
    return max(HEARTBEATS_PER_DEADLINE * beat_every_ms, HEARTBEAT_DEADLINE_MS_MIN)


def align_deadline_ms(due_ms: int, grid_ms: int) -> Millis:
    """Move a timer to a multiple of `grid_ms`: earlier, or later by at most a twentieth of it.

    The processes of an idle node then wake up together, which costs less than waking one by one.
    """
    return Millis((due_ms + grid_ms // 20) // grid_ms * grid_ms)


def is_unregistered_error(reply: object) -> bool:
    """Return whether the reply is an `unregistered` error, which calls for a new READY."""
    return isinstance(reply, ErrorReply) and reply.code == errors.ErrorCode.UNREGISTERED


def broker_unavailable_error(timeout_ms: int) -> errors.UnavailableError:
    """Build the error for a request that never reached the broker."""
    return errors.UnavailableError(
        f"the broker did not respond within {timeout_ms} ms", hint=START_HINT
    )

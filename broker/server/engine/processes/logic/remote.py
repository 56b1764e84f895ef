"""Sans-IO authorization of remote renewal workers, and the ZAP protocol (ZeroMQ RFC 27).

On a CURVE connection, only the key is trusted. The service, host and permissions come from the
grant currently bound to the key, and the caller's own claims must match. Without such a key, the
`remote-renewal` service may only register and send heartbeats to its local broker.

ZAP authenticates a connection once, before its first message. The grant is checked again for every
message (see `engine.processes.remote`). Malformed ZAP requests fail closed with status 500.
"""

import re
from collections.abc import Sequence

import msgspec

from broker.common.errors import BusyError, ForbiddenError, MalformedMessageError, RevokedError
from broker.common.sentences import Command
from broker.server.engine.core.logic.remote_grant import RemoteWorkerGrant
from broker.wire.base import Request
from broker.wire.ids import Service
from broker.wire.processes.liveness import RegisterWorker
from broker.wire.reasons import Reason

WORKERS_PER_GRANT_MAX = 64
"""Twice what a machine can legitimately run. Stops one grant from filling the worker table."""

_INSTANCE = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")


class RemoteListenerState(msgspec.Struct):
    """The state of the listener for remote workers. The address is empty while it is closed.

    `listen` is the bound `host:port` and `server_key` is the broker's CURVE public key. `error`
    explains why a configured port is not open.
    """

    listen: str = ""
    port: int = 0
    server_key: str = ""
    error: str = ""


def make_remote_connection_id(grant: RemoteWorkerGrant | None, identity: bytes) -> bytes:
    """Return the broker's table key for a remote worker's connection.

    The key is the ID of the worker's grant plus its routing identity. Callers choose their own
    routing identity. The prefix prevents collisions with local connections and between grants.
    """
    return b"tcp:" + (grant.grant_id.encode() if grant else b"?") + b"/" + identity


def format_remote_worker_name(grant: RemoteWorkerGrant, instance: str) -> str:
    """Return a remote worker's name in the process table, such as `nas/remote-renewal-0`."""
    return f"{grant.host}/{instance}"


def require_grant_allows_request(
    grant: RemoteWorkerGrant | None, request: Request
) -> RemoteWorkerGrant:
    """Check that a remote worker's authorization (`grant`) allows this request, and return it.

    Raises:
        RevokedError: The key has no active grant.
        ForbiddenError: The worker tries to register as a local-only service.
        MalformedMessageError: The instance name is invalid.
    """
    if grant is None:
        raise RevokedError(
            "the key of this machine's renewal workers is not authorized or was revoked",
            hint=Command("certmesh worker enroll HOST", on="the CA"),
            reason=Reason.REMOTE_WORKER_NOT_AUTHORIZED,
        )
    if isinstance(request, RegisterWorker):
        if request.service is not Service.REMOTE_RENEWAL:
            raise ForbiddenError(
                f"the {request.service.value} service can only run on the broker's machine",
                hint="register remote workers as the remote-renewal service",
            )
        if not _INSTANCE.fullmatch(request.instance):
            raise MalformedMessageError(
                "invalid remote worker name; expected a name such as remote-renewal-0"
            )
    return grant


def check_workers_per_host_limit(workers: int) -> None:
    """Raise BusyError if a remote machine has already registered the maximum of workers."""
    if workers >= WORKERS_PER_GRANT_MAX:
        raise BusyError(
            f"this machine already has {workers} registered workers", retry_after_ms=5000
        )


def may_send_request(service: Service, allowed: frozenset[Service], *, by_key: bool) -> bool:
    """Return whether `service` may send a request that is open to the `allowed` services.

    `by_key` is true for a CURVE connection with an authorized key.
    """
    if service is Service.REMOTE_RENEWAL and not by_key:
        return allowed == frozenset(Service)
    return service in allowed


VERSION = b"1.0"


DOMAIN = b"certmesh-workers"


MECHANISM = b"CURVE"


KEY_BYTES = 32


SUCCESS = b"200"


TRY_AGAIN = b"300"


DENIED = b"400"


FAILED = b"500"


_HEADER_FRAMES = 6
"""Frames before the credentials: version, request ID, domain, address, identity, mechanism."""


_REQUEST_ID_BYTES_MAX = 255


class ZAPRequest(msgspec.Struct, frozen=True):
    """A ZeroMQ authentication (ZAP) request, asking whether a remote worker may connect.

    `public_key` is the peer's CURVE key as 64 hex digits, and `address` is its IP address.
    """

    request_id: bytes
    address: str
    public_key: str


class MalformedZAPRequestError(ValueError):
    """A ZeroMQ authentication (ZAP) request is not valid for the broker's CURVE socket.

    `request_id` may be empty.
    """

    def __init__(self, reason: str, request_id: bytes = b"") -> None:
        super().__init__(reason)
        self.request_id = request_id


def parse_zap_request(frames: Sequence[bytes]) -> ZAPRequest:
    """Parse a ZAP request from frames without their envelope.

    Raises:
        MalformedZAPRequestError: A frame is missing or invalid.
    """
    if len(frames) < _HEADER_FRAMES or len(frames[1]) > _REQUEST_ID_BYTES_MAX:
        raise MalformedZAPRequestError(f"invalid ZAP request of {len(frames)} frames")
    version, request_id, domain, address, _, mechanism, *credentials = frames
    if version != VERSION:
        raise MalformedZAPRequestError("unsupported ZAP version", request_id)
    if domain != DOMAIN or mechanism != MECHANISM:
        raise MalformedZAPRequestError("unexpected ZAP domain or mechanism", request_id)
    if len(credentials) != 1 or len(credentials[0]) != KEY_BYTES:
        raise MalformedZAPRequestError("the credentials are not a CURVE public key", request_id)
    return ZAPRequest(request_id, address.decode("ascii", "replace")[:64], credentials[0].hex())


def build_zap_reply(request: ZAPRequest, *, granted: bool) -> list[bytes]:
    """Return the ZAP reply that accepts or denies the peer.

    The user ID is set to the public key, which the broker uses to look up the grant for each
    message.
    """
    if not granted:
        return _build_zap_reply_frames(request.request_id, DENIED, b"this key is not granted")
    return _build_zap_reply_frames(request.request_id, SUCCESS, b"OK", request.public_key.encode())


def build_zap_temporary_error_reply(request: ZAPRequest) -> list[bytes]:
    """Return the ZAP reply for a temporary error (status 300)."""
    return _build_zap_reply_frames(request.request_id, TRY_AGAIN, b"try again")


def build_zap_malformed_request_reply(error: MalformedZAPRequestError) -> list[bytes]:
    """Return the ZAP reply for a malformed request (status 500)."""
    return _build_zap_reply_frames(error.request_id, FAILED, b"malformed")


def _build_zap_reply_frames(
    request_id: bytes, status: bytes, text: bytes, user_id: bytes = b""
) -> list[bytes]:
    return [VERSION, request_id, status, text, user_id, b""]

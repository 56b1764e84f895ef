"""Sans-IO mapping of errors to HTTP statuses and RFC 9457 problem documents.

Every error is returned as a `ProblemDocument`. Stack traces are never sent to clients.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

from broker.common.errors import ErrorCode, InternalError, MeshError
from broker.wire.command_spans import pack
from broker.wire.mesh_api import ProblemDocument
from broker.wire.node import NodeEndpoint
from broker.wire.reasons import Reason

PROBLEM_TYPE = "application/problem+json"
TYPE_PREFIX = "urn:certmesh:problem:"
RETRY_AFTER_S_MAX = 3600

_STATUS: Mapping[ErrorCode, int] = MappingProxyType(
    {
        ErrorCode.MALFORMED: 400,
        ErrorCode.UNKNOWN_KIND: 400,
        ErrorCode.UNSUPPORTED_VERSION: 400,
        ErrorCode.CSR_REJECTED: 400,
        ErrorCode.INVITE_MALFORMED: 400,
        ErrorCode.BUNDLE_REJECTED: 400,
        ErrorCode.CLAIM_REJECTED: 400,
        ErrorCode.KEY_REJECTED: 400,
        ErrorCode.BACKUP_REJECTED: 400,
        ErrorCode.POLICY_REFUSED: 400,
        ErrorCode.FILE_REJECTED: 400,
        ErrorCode.BAD_CREDENTIAL: 401,
        ErrorCode.FORBIDDEN: 403,
        ErrorCode.BAD_PASSPHRASE: 403,
        ErrorCode.ENROLLMENT_CLOSED: 403,
        ErrorCode.NAME_NOT_ALLOWED: 403,
        ErrorCode.APPROVAL_DENIED: 403,
        ErrorCode.REVOKED: 403,
        ErrorCode.NOT_A_MEMBER: 403,
        ErrorCode.CERTIFICATE_EXPIRED: 403,
        ErrorCode.NOT_FOUND: 404,
        ErrorCode.MESH_EXISTS: 409,
        ErrorCode.ALREADY_ENROLLED: 409,
        ErrorCode.CONFLICT: 409,
        ErrorCode.RENEWAL_IN_PROGRESS: 409,
        ErrorCode.RENEWAL_NOT_DUE: 409,
        ErrorCode.LEASE_LOST: 409,
        ErrorCode.STALE_TERM: 409,
        ErrorCode.FORKED: 409,
        ErrorCode.INVITE_EXPIRED: 410,
        ErrorCode.INVITE_USED: 410,
        ErrorCode.APPROVAL_EXPIRED: 410,
        ErrorCode.APPROVAL_PENDING: 409,
        ErrorCode.OVERSIZED: 413,
        ErrorCode.THROTTLED: 429,
        ErrorCode.BUSY: 429,
        ErrorCode.INTERNAL: 500,
        ErrorCode.RENEWAL_FAILED: 500,
        ErrorCode.SETTINGS: 500,
        ErrorCode.PIN_MISMATCH: 502,
        ErrorCode.PEER_UNREACHABLE: 502,
        ErrorCode.UNAVAILABLE: 503,
        ErrorCode.CLOCK_SKEW: 503,
        ErrorCode.UNREGISTERED: 503,
        ErrorCode.NO_MESH: 503,
        ErrorCode.NOT_PRIMARY: 503,
        ErrorCode.CA_LOCKED: 503,
        ErrorCode.WITHHELD: 503,
        ErrorCode.LEDGER_DAMAGED: 503,
        ErrorCode.TIMEOUT: 504,
        ErrorCode.STORAGE: 507,
    }
)


@dataclass(slots=True)
class HTTPError(Exception):
    """A `MeshError` with an explicit HTTP status, such as 405 or 408.

    `close` closes the connection after the response, because the unread rest of the request must
    not be parsed as a new one.
    """

    error: MeshError
    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    close: bool = False


def to_http_error(error: MeshError) -> HTTPError:
    """Convert a `MeshError` to an `HTTPError` with the right status and headers."""
    # `settings` is a server error only if the node's own settings are at fault.
    is_bad_request = error.reason == Reason.SETTINGS_INVALID_CHANGE
    status = get_http_status_for_error_code(ErrorCode.MALFORMED if is_bad_request else error.code)
    headers = {}
    if error.retry_after_ms > 0 or status == get_http_status_for_error_code(ErrorCode.BUSY):
        headers["Retry-After"] = str(to_retry_after_seconds(error.retry_after_ms))
    if error.code is ErrorCode.BAD_CREDENTIAL:
        headers["WWW-Authenticate"] = "Bearer"  # RFC 9110 11.6.1: a 401 must name a scheme
    return HTTPError(error, status, headers)


def get_http_status_for_error_code(code: ErrorCode) -> int:
    return _STATUS[code]


def to_retry_after_seconds(retry_after_ms: int) -> int:
    """Round up to whole seconds for `Retry-After`. The minimum of 1 prevents busy loops."""
    return min(max(1, -(-retry_after_ms // 1000)), RETRY_AFTER_S_MAX)


def build_problem_document(
    http_error: HTTPError, request_id: str, primary: NodeEndpoint | None = None
) -> ProblemDocument:
    """Build the problem document. `primary` tells the client where to send the request instead."""
    error = http_error.error
    return ProblemDocument(
        type=TYPE_PREFIX + error.code.value,
        title=error.code.value.replace("_", " "),
        status=http_error.status,
        code=error.code.value,
        **pack(detail=error.marked_detail.cut(1024), hint=error.marked_hint.cut(1024)),
        request_id=request_id,
        primary=primary,
        retry_after_ms=max(0, error.retry_after_ms),
        already=error.already,
        reason=error.reason,
        names=error.names,
    )


def make_internal_server_error() -> HTTPError:
    """Return a generic 500 error that reveals nothing about the cause."""
    error = InternalError("internal server error", hint="see the node's log")
    return HTTPError(error, get_http_status_for_error_code(error.code), close=True)

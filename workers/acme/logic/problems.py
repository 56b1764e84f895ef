"""Convert errors to ACME problem documents (RFC 8555, 6.7).

Details are kept on one line and free of double quotes, because acme.sh parses JSON with regular
expressions.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import ClassVar

import msgspec

from broker.common.errors import ErrorCode, MeshError
from broker.common.text import TEXT_LENGTH_MAX, replace_unprintable
from broker.wire.certificates.challenges import ACMEAuthorizationState
from workers.shared.httpserver.problem import HTTPError, to_retry_after_seconds

ERROR_PREFIX = "urn:ietf:params:acme:error:"
BAD_NONCE = "JWS has an invalid anti-replay nonce"
"""Do not reword: acme.sh retries only when it sees exactly this sentence."""

BAD_REQUEST = 400
UNAUTHORIZED = 401
FORBIDDEN = 403
NOT_FOUND = 404
CONFLICT = 409
TOO_MANY = 429
INTERNAL_ERROR = 500
UNAVAILABLE = 503

_PROBLEM_TYPES: Mapping[ErrorCode, tuple[str, int]] = MappingProxyType(
    {
        ErrorCode.MALFORMED: ("malformed", BAD_REQUEST),
        ErrorCode.OVERSIZED: ("malformed", 413),
        ErrorCode.NOT_FOUND: ("malformed", NOT_FOUND),
        ErrorCode.CSR_REJECTED: ("badCSR", BAD_REQUEST),
        ErrorCode.KEY_REJECTED: ("badPublicKey", BAD_REQUEST),
        ErrorCode.NAME_NOT_ALLOWED: ("rejectedIdentifier", FORBIDDEN),
        ErrorCode.POLICY_REFUSED: ("rejectedIdentifier", FORBIDDEN),
        ErrorCode.BAD_CREDENTIAL: ("unauthorized", FORBIDDEN),
        ErrorCode.FORBIDDEN: ("unauthorized", FORBIDDEN),
        ErrorCode.REVOKED: ("unauthorized", UNAUTHORIZED),  # RFC 8555, 7.3.6
        ErrorCode.APPROVAL_DENIED: ("unauthorized", FORBIDDEN),
        ErrorCode.APPROVAL_EXPIRED: ("unauthorized", FORBIDDEN),
        ErrorCode.NOT_A_MEMBER: ("accountDoesNotExist", BAD_REQUEST),
        ErrorCode.ENROLLMENT_CLOSED: ("externalAccountRequired", FORBIDDEN),
        ErrorCode.ALREADY_ENROLLED: ("malformed", CONFLICT),
        ErrorCode.CONFLICT: ("orderNotReady", FORBIDDEN),
        ErrorCode.THROTTLED: ("rateLimited", TOO_MANY),
        ErrorCode.BUSY: ("rateLimited", TOO_MANY),
        ErrorCode.INTERNAL: ("serverInternal", INTERNAL_ERROR),
    }
)
_HTTP_LAYER_STATUSES = frozenset({405, 408, 415, 431})
"""Client errors that are more specific than 400. RFC 8555, 6.3 requires 405 `malformed`."""
_DEFAULT_PROBLEM = ("serverInternal", UNAVAILABLE)


class ACMEError(MeshError):
    """An error with an explicit ACME problem type and HTTP status."""

    code: ClassVar[ErrorCode] = ErrorCode.FORBIDDEN

    def __init__(
        self,
        kind: str,
        status: int,
        detail: str,
        *,
        hint: str = "",
        more: Mapping[str, object] = MappingProxyType({}),
        headers: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        super().__init__(detail, hint=hint)
        self.kind = kind
        self.status = status
        self.more = more
        self.headers = headers


def make_malformed_error(detail: str, *, hint: str = "") -> ACMEError:
    """Return an ACME error with the problem type `malformed`."""
    return ACMEError("malformed", BAD_REQUEST, detail, hint=hint)


def make_bad_nonce_error() -> ACMEError:
    """Return a `badNonce` error, which makes clients retry with the nonce in the response."""
    return ACMEError("badNonce", BAD_REQUEST, BAD_NONCE)


class ProblemResponse(msgspec.Struct, frozen=True):
    """The status, body and headers of an ACME error response."""

    status: int
    body: bytes
    headers: Mapping[str, str]


def build_acme_problem_response(http_error: HTTPError) -> ProblemResponse:
    """Convert any request error to an ACME error response."""
    error = http_error.error
    extra_fields = {}
    headers = dict(http_error.headers)
    if isinstance(error, ACMEError):
        kind = error.kind
        status = error.status
        extra_fields = dict(error.more)
        headers |= error.headers
    elif http_error.status in _HTTP_LAYER_STATUSES:
        kind = "malformed"
        status = http_error.status
    else:
        kind, status = _PROBLEM_TYPES.get(error.code, _DEFAULT_PROBLEM)
    if status in {TOO_MANY, UNAVAILABLE}:
        headers["Retry-After"] = str(to_retry_after_seconds(error.retry_after_ms))
    document = {
        "type": ERROR_PREFIX + kind,
        "detail": format_problem_detail(error),
        "status": status,
        **extra_fields,
    }
    return ProblemResponse(status, msgspec.json.encode(document), headers)


def build_failed_challenge_problem(proof: ACMEAuthorizationState) -> dict[str, object]:
    kind = ERROR_PREFIX + proof.problem
    return {"type": kind, "detail": _sanitize_detail(proof.detail), "status": FORBIDDEN}


def format_problem_detail(error: MeshError) -> str:
    """Return the detail and hint as one line that needs no JSON escaping."""
    return _sanitize_detail(f"{error.detail} ({error.hint})" if error.hint else error.detail)


def _sanitize_detail(text: str) -> str:
    printable = replace_unprintable(text, " ")
    return printable.replace('"', "'").replace("\\", "/")[:TEXT_LENGTH_MAX]

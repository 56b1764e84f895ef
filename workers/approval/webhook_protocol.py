"""The approval webhook protocol: signed requests and responses. Sans-IO.

Both signatures are hex HMAC-SHA256 with the shared secret, over these parts joined by newlines:

    request:   certmesh-approval-question-v1, the timestamp header, the body
    response:  certmesh-approval-answer-v1, the request's signature, the body

Each request body contains a fresh nonce, so a response signature is valid for one request only. An
approval cannot be replayed or reused for another host. The receiver should reject requests with a
stale timestamp or a repeated nonce.
"""

import hashlib
import hmac
from typing import Literal

import msgspec

from broker.common.errors import MalformedMessageError
from broker.common.units import UnixSeconds
from broker.wire.people.operator_names import validate_operator_name
from broker.wire.processes.work import ApprovalResult, RequestApproval
from workers.approval import prompt_rules

TIMESTAMP_HEADER = "X-Certmesh-Timestamp"
SIGNATURE_HEADER = "X-Certmesh-Signature"
SCHEME = "v1="
ACCEPTED = 202
"""The webhook accepted the request; an operator decides later with `certmesh approval` or the
API."""
OK = 200
RETRYABLE_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})
"""HTTP statuses that indicate a temporary failure."""

_REQUEST_LABEL = b"certmesh-approval-question-v1"
_RESPONSE_LABEL = b"certmesh-approval-answer-v1"


class WebhookRequestBody(msgspec.Struct, frozen=True):
    """The JSON body of a webhook request."""

    approval_id: str
    mesh: str
    host: str
    sans: tuple[str, ...]
    source: str
    method: str
    key_fingerprint: str
    words: tuple[str, ...]
    note: str
    nonce: str


class WebhookResponseBody(msgspec.Struct, frozen=True):
    """The JSON body of a webhook response. An approval or denial must name the operator.

    An approval of a service's request must repeat its `method`, and otherwise counts as `defer`.
    """

    decision: Literal["approve", "deny", "defer"]
    operator: str = ""
    reason: str = ""
    method: str = ""


class SignedRequest(msgspec.Struct, frozen=True):
    """An encoded webhook request with its timestamp and hex signature."""

    body: bytes
    timestamp: str
    signature: str

    @property
    def headers(self) -> dict[str, str]:
        """The timestamp and signature headers that authenticate the request."""
        return {TIMESTAMP_HEADER: self.timestamp, SIGNATURE_HEADER: SCHEME + self.signature}


class RetryableWebhookError(Exception):
    """The webhook failed temporarily, and the request may be retried."""


def build_signed_request(
    item: RequestApproval, secret: bytes, nonce: str, now: UnixSeconds
) -> SignedRequest:
    """Build and sign the webhook request for a pending join."""
    body = msgspec.json.encode(
        WebhookRequestBody(
            approval_id=item.approval_id,
            mesh=item.mesh,
            host=item.host,
            sans=item.sans,
            source=item.source,
            method=item.method,
            key_fingerprint=item.key_fingerprint,
            words=item.words,
            note=item.note,
            nonce=nonce,
        )
    )
    timestamp = str(int(now))
    return SignedRequest(
        body, timestamp, compute_hmac_signature(secret, _REQUEST_LABEL, timestamp.encode(), body)
    )


def sign_response(secret: bytes, request_signature: str, body: bytes) -> str:
    """Return the hex signature of a response to the request with the given signature."""
    return compute_hmac_signature(secret, _RESPONSE_LABEL, request_signature.encode(), body)


def compute_hmac_signature(secret: bytes, *parts: bytes) -> str:
    """Return the hex HMAC-SHA256 of the parts joined by newlines."""
    return hmac.new(secret, b"\n".join(parts), hashlib.sha256).hexdigest()


def verify_and_parse_response(
    status: int, raw: bytes, signature: str, secret: bytes, request: SignedRequest
) -> ApprovalResult:
    """Verify the webhook's HTTP response to `request` and return its decision.

    `signature` is the unmodified value of the response's signature header.

    Raises:
        RetryableWebhookError: The status indicates a temporary failure.
        MalformedMessageError: The response is invalid. It counts as neither approval nor denial.
    """
    if status == ACCEPTED:
        return prompt_rules.make_leave_pending_result()
    if status in RETRYABLE_STATUSES:
        raise RetryableWebhookError(f"status {status}")
    if status != OK:
        raise MalformedMessageError(f"the webhook returned status {status}")
    expected = SCHEME + sign_response(secret, request.signature, raw)
    if not hmac.compare_digest(expected.encode(), signature.encode(errors="replace")):
        raise MalformedMessageError("the response signature is invalid or missing")
    try:
        answer = msgspec.json.decode(raw, type=WebhookResponseBody)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedMessageError(f"cannot parse the response: {error}") from None
    return _convert_to_approval_result(answer)


def _convert_to_approval_result(answer: WebhookResponseBody) -> ApprovalResult:
    if answer.decision == "defer":
        return prompt_rules.make_leave_pending_result()
    operator = f"{validate_operator_name(answer.operator)} (by webhook)"
    if answer.decision == "approve":
        return prompt_rules.make_approval(operator, answer.method)
    return prompt_rules.make_denial(prompt_rules.sanitize_text(answer.reason, 1000), operator)

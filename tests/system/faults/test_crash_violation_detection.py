"""The checks used by the crash tests detect their violations in handcrafted replies."""

import secrets
from random import Random

import pytest

from broker.common.errors import ConflictError, MeshError, StorageError
from broker.wire.base import Ack, Reply
from broker.wire.codec import convert_error_to_reply
from broker.wire.hosts.roster import RevokeMember
from broker.wire.messages import ReplyEnvelope
from tests.system.faults.request_tracker import RequestTracker, TrackedRequest
from tests.system.faults.retry_cases import CASES
from tests.system.faults.retry_runner import RetryOutcome, find_retry_violation

REQUEST = secrets.token_bytes(16)
CASE = CASES[RevokeMember]
DONE = ("member.revoked",)


def make_reply_envelope(reply: Reply) -> ReplyEnvelope:
    """Wrap `reply` in a `ReplyEnvelope` with this module's request ID."""
    return ReplyEnvelope(REQUEST, reply)  # type: ignore[arg-type]  # any kind


def make_retry_outcome(
    reply: Reply, *events: str, first: ReplyEnvelope | None = None
) -> RetryOutcome:
    """Return the outcome of a request whose retries both received `reply`."""
    return RetryOutcome(first, make_reply_envelope(reply), make_reply_envelope(reply), events, 1)


CONTROL = make_retry_outcome(Ack(), *DONE, first=make_reply_envelope(Ack()))
REFUSED = convert_error_to_reply(ConflictError("oak is already revoked"))


def test_retry_check_accepts_successful_retry_and_rejection_without_side_effects() -> None:
    assert find_retry_violation(CASE, CONTROL, CONTROL) == ""
    assert find_retry_violation(CASE, CONTROL, make_retry_outcome(Ack(), *DONE)) == ""
    assert find_retry_violation(CASE, CONTROL, make_retry_outcome(REFUSED)) == ""


def test_rejected_retry_of_committed_request_is_detected() -> None:
    """The request was committed, but the client would conclude that nothing happened."""
    assert "was committed" in find_retry_violation(
        CASE, CONTROL, make_retry_outcome(REFUSED, *DONE)
    )


def test_duplicate_effect_and_changed_reply_are_detected() -> None:
    """A request must have exactly one effect and one reply."""
    assert "effects" in find_retry_violation(CASE, CONTROL, make_retry_outcome(Ack(), *DONE, *DONE))
    assert "reply changed" in find_retry_violation(
        CASE, CONTROL, make_retry_outcome(REFUSED, *DONE, first=make_reply_envelope(Ack()))
    )


def tracker_with_pending_request(kind: str) -> tuple[RequestTracker, TrackedRequest]:
    """Return a request tracker with one pending request of this type, and that request."""
    tracker = RequestTracker(Random(1))
    while True:
        pending = tracker.generate_next_request()
        if type(pending.request).__name__ == kind:
            return tracker, pending
        del tracker.open[pending.request_id]


@pytest.mark.parametrize(
    ("refusal", "is_seen"), [(ConflictError("known"), True), (StorageError("full"), False)]
)
def test_only_transient_errors_are_accepted_during_crash_run(
    refusal: MeshError, *, is_seen: bool
) -> None:
    """Each request uses a new name, so a conflict means that a retry was not recognized."""
    tracker, pending = tracker_with_pending_request("CreateInvite")
    tracker.record_reply(ReplyEnvelope(pending.request_id, convert_error_to_reply(refusal)))
    assert bool(tracker.violations) is is_seen

"""Record denied requests from operators and members in the audit log.

When a handler rejects a change and does not record that itself, this module appends an
`ActionRefused` row. Unauthenticated clients are counted separately (`JoinRefused`). Rows are rate
limited so that no client can fill the disk.
"""

from broker.common.errors import ErrorCode, MeshError
from broker.common.runtime.throttle import PerKeyIntervalThrottle
from broker.common.text import quote_if_unprintable
from broker.server.cluster.audit.state import AuditState
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.peers.peer_auth import REJECTION_AUDIT_QUOTA
from broker.wire.base import Request
from broker.wire.cluster.failover import StepDown
from broker.wire.cluster.failover_probes import KeyHolderProbe
from broker.wire.cluster.replication import ReadJournal
from broker.wire.hosts.roster import GetTrustBundle, RecordHeartbeat, WhoAmI
from broker.wire.journal.facts import ActionRefused
from broker.wire.processes.remote_workers import RegisterRemoteWorkerKey

DUPLICATE_INTERVAL_MS = 10_000
"""Identical denials of the same actor are recorded once per this interval."""
MEMBER_DENIAL_INTERVAL_MS = 1_000
"""Rate limit shared by all members, since a faulty member may retry constantly."""
SUBJECT_LENGTH_MAX = 253

ROUTINE_REQUESTS: frozenset[type[Request]] = frozenset(
    {RecordHeartbeat, KeyHolderProbe, WhoAmI, GetTrustBundle, ReadJournal, RegisterRemoteWorkerKey}
)
"""Frequent read-only member requests. Their handlers authenticate and audit the sender."""

NODE_STATE_ERRORS = frozenset(
    {
        ErrorCode.NOT_PRIMARY,
        ErrorCode.STALE_TERM,
        ErrorCode.NO_MESH,
        ErrorCode.CA_LOCKED,
        ErrorCode.STORAGE,
        ErrorCode.INTERNAL,
        ErrorCode.MALFORMED,
    }
)
"""Errors that reflect the state of this node rather than a decision about the requester."""

_SUBJECT_FIELDS = (
    "host",
    "approval_id",
    "invite_id",
    "review_id",
    "token_id",
    "slot_id",
    "name",
    "successor",
    "label",
    "person",
)


def is_audited_request_type(kind: type[Request]) -> bool:
    """Return whether this request type is a change made by a named operator or member."""
    fields = kind.__struct_fields__
    return "operator" in fields or ("peer" in fields and kind not in ROUTINE_REQUESTS)


def record_denied_request(
    audit: AuditState, batch: Batch, caller: Caller, request: Request, error: MeshError
) -> None:
    """Append a denied request to the audit log, unless it is transient or rate limited."""
    if (
        not audit.node.is_active_primary
        or not is_audited_request_type(type(request))
        or getattr(request, "dry_run", False)
    ):
        return
    if error.retryable or error.retry_after_ms or error.code in NODE_STATE_ERRORS:
        return
    if error.already:  # the requested state already holds, so nothing was denied
        return
    if isinstance(request, StepDown) and request.closing:  # sent at every shutdown, by no operator
        return
    tag = type(request).__struct_config__.tag
    assert isinstance(tag, str)
    actor = _get_requester_name(caller, request, error)
    subject = _get_request_target_name(request)
    key = (tag, actor, subject, error.code)
    by_member = not hasattr(request, "operator")
    if not _is_within_rate_limit(audit.core.error_throttle, key, caller, by_member=by_member):
        return
    # The quota key omits the subject, so a member cannot evade it by varying the subject.
    if not by_member or audit.core.write_limiter.try_acquire(
        (tag, actor, error.code), caller.now_ms, REJECTION_AUDIT_QUOTA
    ):
        batch.append(ActionRefused(tag, subject, error.code.value), actor)


def _is_within_rate_limit(
    throttle: PerKeyIntervalThrottle, key: tuple[str, ...], caller: Caller, *, by_member: bool
) -> bool:
    if not throttle.allow(key, caller.now_ms, DUPLICATE_INTERVAL_MS):
        return False
    if not by_member or throttle.allow("members refused", caller.now_ms, MEMBER_DENIAL_INTERVAL_MS):
        return True
    throttle.reset(key)  # no row was written, so do not suppress the next occurrence
    return False


def _get_requester_name(caller: Caller, request: Request, error: MeshError) -> str:
    """Return the name under which a denied request is recorded in the audit log.

    This is the operator or the peer host. If a local worker was forbidden to send the request, it
    is that worker's service name.
    """
    if error.code is ErrorCode.FORBIDDEN and caller.service is not None:
        return caller.service.value
    operator = getattr(request, "operator", "")
    peer = getattr(request, "peer", None)
    return operator or (peer.host if peer is not None else "") or str(caller.service or "")


def _get_request_target_name(request: Request) -> str:
    """Return the name or ID that a denied request refers to, truncated for the audit log."""
    candidates = (getattr(request, name, "") for name in _SUBJECT_FIELDS)
    text = next((value for value in candidates if isinstance(value, str) and value), "")
    return quote_if_unprintable(text)[:SUBJECT_LENGTH_MAX]

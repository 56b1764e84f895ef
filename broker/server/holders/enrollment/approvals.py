"""The approval queue: requests of hosts, ACME clients and services that await a decision."""

from collections.abc import Iterator

import msgspec

from broker.common.display.wordlist import load_wordlist as wordlist
from broker.common.errors import ApprovalExpiredError, ConflictError, NotFoundError, ThrottledError
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.authority.signing.issue import CertificateSubject
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.processes.leases import make_wrong_result_type_error
from broker.server.engine.processes.logic.lease import WorkLease
from broker.server.engine.processes.state import Candidate, LeasableWorkCallbacks
from broker.server.holders.enrollment import approval_limits, reusable, wrong_codes
from broker.server.holders.enrollment.credential import JoinCredential, mark_join_credential_used
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.ledger.rows import ApprovalRow, InviteRow
from broker.server.rules.pki.csr import CertificateRequest
from broker.server.rules.policy import operators, rules
from broker.wire.authority.policy import Policy
from broker.wire.events import WorkAvailable
from broker.wire.hosts import approval
from broker.wire.hosts.enrollment import JoinMeshRequest
from broker.wire.hosts.verification_words import derive_verification_words
from broker.wire.ids import Service
from broker.wire.journal.facts import (
    ApprovalDenied,
    ApprovalExpired,
    ApprovalGranted,
    ApprovalRequested,
)
from broker.wire.processes.work import ApprovalResult, RequestApproval, WorkResult

APPROVALS_LISTED_MAX = 500
OFFERED_MAX = 512
APPROVALS_READ_MAX = 2 * approval_limits.PENDING_MAX
"""After a split-brain merge, the queue can hold the pending requests of two primaries."""


@handler(by=frozenset({Service.APPROVAL, Service.CONSOLE}), reads=True)
def list_approvals(
    enrollment: EnrollmentState, _batch: Batch, _caller: Caller, request: approval.ListApprovals
) -> approval.ApprovalListView:
    """List approvals with pending ones first, interleaved fairly by source address."""
    enrollment.node.require_key_holder_role()
    limit = min(request.limit, APPROVALS_LISTED_MAX)
    rows = []
    if request.state in {"", "pending"}:
        # Read all pending requests before applying the limit, because they are reordered here.
        pending = enrollment.ledger.approvals("pending", APPROVALS_READ_MAX)
        rows = approval_limits.order_round_robin_by_source_address(pending, lambda row: row.source)[
            :limit
        ]
    if request.state != "pending":
        rest = enrollment.ledger.approvals(request.state, limit + len(rows))
        decided = [row for row in rest if row.state != "pending"][: limit - len(rows)]
        rows += sorted(decided, key=lambda row: row.requested_at)
    return approval.ApprovalListView(tuple(_convert_row(row) for row in rows))


@handler(by=Service.CONSOLE, reads=True)
def get_approval(
    enrollment: EnrollmentState, _batch: Batch, _caller: Caller, request: approval.GetApproval
) -> approval.ApprovalView:
    return approval.ApprovalView(
        _convert_row(_get_approval_or_raise(enrollment, request.approval_id))
    )


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def approve_or_deny_join_request(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: approval.DecideApproval
) -> approval.ApprovalView:
    """Record an operator's decision. Repeating it is a no-op; reversing it is a conflict."""
    enrollment.node.require_active_primary_role()
    enrollment.node.require_no_other_primary_possible(caller.now_ms)
    row = _get_approval_or_raise(enrollment, request.approval_id)
    record_approval_decision(enrollment, batch, caller, row, request)
    return approval.ApprovalView(_convert_row(_get_approval_or_raise(enrollment, row.approval_id)))


def record_approval_decision(
    enrollment: EnrollmentState,
    batch: Batch,
    caller: Caller,
    row: ApprovalRow,
    decision: approval.DecideApproval,
) -> None:
    """Journal the decision on a pending request. Approving a service's request grants its names.

    Raises:
        ConflictError: The request already has the opposite decision, or it is a service's and the
            approval does not say so.
        ApprovalExpiredError: The request has expired.
    """
    if row.state == "expired" or (row.state == "pending" and row.expires_at <= caller.now):
        hint = (
            Command("certmesh approval list")
            if row.method == approval.SERVICE_METHOD
            else "join again"
        )
        raise ApprovalExpiredError(f"the request for {row.host} has expired", hint=hint)
    if row.state != "pending":
        is_same_decision = (row.state in {"approved", "issued"}) == decision.approve
        if is_same_decision:
            return
        raise ConflictError(f"the request for {row.host} is already {row.state}")
    if decision.approve and row.method == approval.SERVICE_METHOD:
        if decision.method != approval.SERVICE_METHOD:
            raise ConflictError(
                f"this request asks for the names of the service {row.host} on {row.source}, but "
                "the approval is not one for a service",
                hint=t'add "method": "{approval.SERVICE_METHOD}" to the body, or run '
                t"{Command(f'certmesh approval approve {row.approval_id}')}",
            )
        assert enrollment.grant_service_names is not None
        enrollment.grant_service_names(batch, caller, row, decision)
    enrollment.deferred_by.pop(row.approval_id, None)
    if decision.approve:
        granted = ApprovalGranted(row.approval_id, decision.operator, decision.reason)
        batch.append(granted, decision.operator)
    else:
        denied = ApprovalDenied(row.approval_id, decision.operator, decision.reason)
        batch.append(denied, decision.operator or "approval")


def expire_undecided_join_requests(
    enrollment: EnrollmentState, batch: Batch, now: UnixSeconds
) -> None:
    """Expire requests that were not decided in time. Called on every broker tick."""
    if not enrollment.node.is_active_primary:
        return
    for approval_id in enrollment.ledger.list_expired_approval_ids(now):
        enrollment.deferred_by.pop(approval_id, None)
        batch.append(ApprovalExpired(approval_id), "broker")


def _get_approval_or_raise(enrollment: EnrollmentState, approval_id: str) -> ApprovalRow:
    enrollment.node.require_key_holder_role()
    row = enrollment.ledger.approval(approval_id)
    if row is None:
        raise NotFoundError(
            f"approval {approval_id} not found", hint=Command("certmesh approval list")
        )
    return row


def _convert_row(row: ApprovalRow) -> approval.JoinApprovalRequest:
    return approval.JoinApprovalRequest(
        approval_id=row.approval_id,
        host=row.host,
        sans=row.sans,
        source=row.source,
        method=row.method,
        key_fingerprint=row.key_hash,
        words=row.words,
        requested_at=UnixSeconds(row.requested_at),
        expires_at=UnixSeconds(row.expires_at),
        state=row.state,
        operator=row.operator,
        reason=row.reason,
        note=row.note,
    )


def _iter_pending_work(enrollment: EnrollmentState, caller: Caller) -> Iterator[Candidate]:
    """Yield pending join requests as work items for an approval worker.

    Requests that this worker has already declined to decide are skipped.
    """
    mesh = enrollment.node.get_mesh_row()
    if not enrollment.node.is_active_primary or mesh is None:
        return
    pending = enrollment.ledger.approvals("pending", OFFERED_MAX)
    for row in approval_limits.order_round_robin_by_source_address(pending, lambda row: row.source):
        key = ("approval", row.approval_id)
        deferred = caller.identity in enrollment.deferred_by.get(row.approval_id, ())
        if deferred or enrollment.processes.leases.is_item_leased(key):
            continue
        yield (
            key,
            RequestApproval(
                approval_id=row.approval_id,
                host=row.host,
                sans=row.sans,
                source=row.source,
                method=row.method,
                key_fingerprint=row.key_hash,
                words=row.words,
                note=row.note,
                mesh=mesh.name,
            ),
        )


def _apply_approval_worker_verdict(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, grant: WorkLease, result: WorkResult
) -> None:
    """Apply an approval worker's decision.

    If the worker declined to decide, the request stays pending for another worker or an operator.
    """
    item = grant.item
    node = enrollment.node
    if not isinstance(item, RequestApproval) or not isinstance(result, ApprovalResult):
        raise make_wrong_result_type_error(result)
    is_meant_for_a_join = item.method == approval.SERVICE_METHOD != result.method
    if result.approve is None or (result.approve and is_meant_for_a_join):
        enrollment.deferred_by.setdefault(item.approval_id, set()).add(caller.identity)
        return
    mesh = node.require_active_primary_role()
    node.require_no_other_primary_possible(caller.now_ms)
    row = enrollment.ledger.approval(item.approval_id)
    if row is not None and row.state == "pending":
        # If the decision fails, do not offer it to this worker again: it would return the same one.
        enrollment.deferred_by.setdefault(item.approval_id, set()).add(caller.identity)
    if result.approve and not operators.can_operator_approve_requests(mesh.policy, result.operator):
        raise operators.make_name_required_error()
    if row is not None:
        decision = approval.DecideApproval(
            item.approval_id, result.approve, result.operator, result.reason, result.method
        )
        record_approval_decision(enrollment, batch, caller, row, decision)


TTL_S_MAX = 366 * 86_400


NOTE_LENGTH_MAX = 1024


INVITE_REQUEST_INTERVAL_MS = 60_000
"""Minimum interval between approval requests for one invite. A TOTP code allows only one."""


class JoinAwaitingApproval(msgspec.Struct, frozen=True):
    """A join request that needs operator approval.

    `replaces` is the ID of the active or revoked member whose name the host wants, and `note`
    explains the conflict.
    """

    request: JoinMeshRequest
    credential: JoinCredential
    csr: CertificateRequest
    subject: CertificateSubject
    replaces: str = ""
    note: str = ""


def queue_join_for_approval(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, join_approval: JoinAwaitingApproval
) -> ApprovalRow | None:
    """Queue a join for approval and return its row.

    This consumes a TOTP code, but an invite is consumed only when the join succeeds.

    Raises:
        BusyError: The approval queue is full.
        ThrottledError: This address is over its quota or already has a request for this name, or
            the invite was used for a request too recently.
    """
    request = join_approval.request
    csr = join_approval.csr
    subject = join_approval.subject
    approval_limits.check_approval_queue_has_room(
        enrollment.ledger.list_pending_approval_sources_and_hosts(), request.source, request.host
    )
    invite = join_approval.credential.invite
    may_be_guessed = invite is None and wrong_codes.is_limit_reached(enrollment.ledger)
    if may_be_guessed:
        wrong_codes.require_room_in_queue(enrollment.ledger)
    if invite is None:
        mark_join_credential_used(batch, join_approval.credential, csr.key_hash, subject.member_id)
    else:
        _limit_rate_per_invite(enrollment, batch, caller, invite)
        reusable.record_child(enrollment.ledger, batch, invite)
    batch.append(
        ApprovalRequested(
            approval_id=enrollment.core.random_bytes(8).hex(),
            host=request.host,
            sans=subject.sans,
            csr=request.csr,
            key_hash=csr.key_hash,
            ticket_hash=request.ticket_hash,
            method=join_approval.credential.method,
            source=request.source,
            words=derive_verification_words(
                csr.spki,
                enrollment.node.require_active_primary_role().pin,
                request.nonce,
                wordlist(),
            ),
            addresses=request.addresses,
            mesh_port=request.mesh_port,
            enroll_port=request.enroll_port,
            expires_at=UnixSeconds(
                caller.now + min(enrollment.settings.enrollment.approval_ttl.s, TTL_S_MAX)
            ),
            invite_id=invite.invite_id if invite is not None else "",
            replaces=join_approval.replaces,
            note=_build_operator_note(
                enrollment.node.require_active_primary_role().policy,
                join_approval,
                may_be_guessed=may_be_guessed,
            ),
        ),
        actor=request.host,
    )
    batch.publish(WorkAvailable(Service.APPROVAL))
    return enrollment.ledger.find_approval_by_host_and_key(request.host, csr.key_hash)


def _limit_rate_per_invite(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, invite: InviteRow
) -> None:
    """Rate-limit approval requests per invite.

    Each one writes to the journal without consuming the invite.
    """
    key = ("asked", invite.invite_id)
    if not enrollment.core.write_limiter.allow(key, caller.now_ms, INVITE_REQUEST_INTERVAL_MS):
        raise ThrottledError(
            f"approval for {invite.host} was requested too recently",
            hint=f"wait {INVITE_REQUEST_INTERVAL_MS // 1000} s, or ask for a new invite",
            retry_after_ms=INVITE_REQUEST_INTERVAL_MS,
        )
    batch.on_rollback.append(lambda: enrollment.core.write_limiter.reset(key))


def _build_operator_note(
    policy: Policy, join_approval: JoinAwaitingApproval, *, may_be_guessed: bool
) -> str:
    """Build the note for the operator from the wrong codes, the name conflict and the policy."""
    guess_text = f"{wrong_codes.REASON}, so this one may be a guess" if may_be_guessed else ""
    policy_text = rules.describe_approver_warnings(
        policy, join_approval.request.source, join_approval.subject.sans
    )
    return "; ".join(filter(None, (guess_text, join_approval.note, policy_text)))[:NOTE_LENGTH_MAX]


WORK = LeasableWorkCallbacks(
    service=Service.APPROVAL,
    kinds=(RequestApproval,),
    offers=_iter_pending_work,
    on_result=_apply_approval_worker_verdict,
)
"""Work source for the approval worker, which asks an operator or a webhook."""

"""Join handlers: verify a new host's credential, get approval, and issue its certificate."""

import hashlib
import hmac
from collections.abc import Iterable

from broker.common import errors
from broker.common.settings import advertised_addresses
from broker.common.text import quote_if_unprintable
from broker.common.units import UnixSeconds
from broker.server.authority.names import domain_grants, host_domain, owners
from broker.server.authority.names.name_registry import require_member_names_unused
from broker.server.authority.signing import issue
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.core.logic.lockout import get_source_lockout_key
from broker.server.engine.node import endpoints
from broker.server.engine.peers import peer_auth
from broker.server.holders.enrollment import name_conflicts, reusable, wrong_codes
from broker.server.holders.enrollment.approvals import JoinAwaitingApproval, queue_join_for_approval
from broker.server.holders.enrollment.credential import (
    JoinCredential,
    mark_join_credential_used,
    record_failed_join_attempt,
    verify_join_credential,
)
from broker.server.holders.enrollment.state import EnrollmentState
from broker.server.ledger.features.reusable_invites import CLAIM_GRACE_S
from broker.server.ledger.rows import ApprovalRow, InviteRow, MeshRow
from broker.server.rules.pki.csr import CertificateRequest, parse_csr
from broker.server.rules.policy import names
from broker.server.rules.policy.rules import (
    ADDRESSES_MAX,
    build_policy_allowed_host_sans,
    validate_endpoint,
)
from broker.wire.hosts.enrollment import (
    IssuedCertificateChain,
    JoinAnswer,
    JoinMeshRequest,
    PollPendingJoinRequest,
)
from broker.wire.ids import Service
from broker.wire.journal.facts import InviteUsed, JoinRefused, MemberJoined
from broker.wire.node import NodeEndpoint

POLL_INTERVAL_MS = 1000
REJECTION_AUDIT_INTERVAL_MS = 10_000


@handler(by=Service.GATEWAY, remembered=True)
def join(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: JoinMeshRequest
) -> JoinAnswer:
    """Enroll a host or queue it for approval. The credential is verified before any costly work."""
    mesh = enrollment.node.require_active_primary_role()
    enrollment.authority.get_unlocked_issuer_or_raise()
    enrollment.node.require_no_other_primary_possible(caller.now_ms)
    invited = bool(request.invite_secret)
    enrollment.core.limiter.raise_if_locked_out_from_joining(
        request.source, caller.now_ms, invited=invited
    )
    try:
        return _enroll_host_or_queue_for_approval(enrollment, batch, caller, mesh, request)
    except errors.MeshError as error:
        if isinstance(error, errors.BadCredentialError):
            record_failed_join_attempt(enrollment, caller, request)
        _audit_rejected_join(enrollment, batch, caller, request, error)
        raise


@handler(by=Service.GATEWAY, remembered=True)
def handle_pending_join_poll(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, request: PollPendingJoinRequest
) -> JoinAnswer:
    """Return the status of a pending join, and issue the certificate if it has been approved."""
    mesh = enrollment.node.require_active_primary_role()
    row = enrollment.ledger.approval(request.ticket_id)
    secret_hash = hashlib.sha256(request.ticket_secret.encode()).hexdigest()
    if row is None or not hmac.compare_digest(row.ticket_hash, secret_hash):
        raise errors.NotFoundError(
            "join request not found", hint="join again with a new invite or code"
        )
    if row.state == "denied":
        reason_suffix = f": {row.reason}" if row.reason else ""
        raise errors.ApprovalDeniedError(
            f"{row.operator or 'the CA'} denied this request{reason_suffix}"
        )
    if row.state == "expired" or (row.state == "pending" and row.expires_at <= caller.now):
        raise errors.ApprovalExpiredError(
            "the request expired before an operator approved it", hint="join again"
        )
    if row.state == "pending":
        return _build_join_reply(enrollment, mesh, row.host, ticket=row)
    enrollment.node.require_no_other_primary_possible(caller.now_ms)
    if row.state == "approved" and row.expires_at + CLAIM_GRACE_S <= caller.now:
        raise errors.ApprovalExpiredError(
            "the request was approved, but the certificate was not fetched in time",
            hint="join again",
        )
    return _issue_after_approval(enrollment, batch, caller, row)


def _enroll_host_or_queue_for_approval(
    enrollment: EnrollmentState,
    batch: Batch,
    caller: Caller,
    mesh: MeshRow,
    request: JoinMeshRequest,
) -> JoinAnswer:
    host = names.validate_joining_host_name(request.host, mesh.domain)
    validate_endpoint(request.addresses, request.mesh_port, request.enroll_port)
    credential = verify_join_credential(enrollment, request, caller.now)
    csr = parse_csr(request.csr)
    credential = credential.bind_to_key(enrollment.ledger, csr.key_hash, caller.now)
    if (
        earlier_answer := _find_result_for_retried_join(enrollment, mesh, credential, csr)
    ) is not None:
        return earlier_answer
    credential.require_unused()
    if credential.parent is not None:
        reusable.require_use_left(enrollment.ledger, credential.parent, caller.now)
    subject = _build_certificate_subject(enrollment, mesh, request, credential, caller.now)
    _check_names_available(
        enrollment, mesh, caller, host, credential.granted_extra_sans, request.source
    )
    issue.check_csr_names_allowed_for_subject(mesh, csr, subject)
    conflict = name_conflicts.find_host_name_conflict(enrollment, host)
    if _needs_approval(enrollment, mesh, caller, credential, conflict):
        replaced = (conflict.member_id, conflict.note) if conflict is not None else ("", "")
        join_approval = JoinAwaitingApproval(request, credential, csr, subject, *replaced)
        ticket = queue_join_for_approval(enrollment, batch, caller, join_approval)
        return _build_join_reply(enrollment, mesh, host, ticket=ticket)
    endpoint = NodeEndpoint(
        host=request.host,
        addresses=advertised_addresses.choose_for_peer(
            request.addresses[:ADDRESSES_MAX], request.source
        ),
        enroll_port=request.enroll_port,
        mesh_port=request.mesh_port,
        server_name=names.make_tls_server_name(request.host, mesh.domain),
    )
    issued = issue.sign_member_certificate(enrollment.authority, caller, csr, subject)
    name_conflicts.replace_member(enrollment, batch, conflict)
    _assign_owner(enrollment, batch, subject, conflict, credential.invite)
    reusable.record_child(enrollment.ledger, batch, credential.invite)
    mark_join_credential_used(batch, credential, csr.key_hash, subject.member_id)
    _append_member_joined_to_journal(batch, subject, endpoint, credential.method)
    _grant_invited_domains(enrollment, batch, subject, credential.invite)
    issue.record_first_certificate(batch, csr, subject, issued)
    return _build_join_reply(enrollment, mesh, host, issued=issued, member_id=subject.member_id)


def _needs_approval(
    enrollment: EnrollmentState,
    mesh: MeshRow,
    caller: Caller,
    credential: JoinCredential,
    conflict: name_conflicts.NameConflict | None,
) -> bool:
    """Return whether an operator must decide, because of the credential or of the host name."""
    parent = credential.parent
    if parent is None:
        if conflict is not None:
            return not name_conflicts.invite_permits_reuse(enrollment, conflict, credential.invite)
        return credential.invite is None and (
            mesh.approval or wrong_codes.is_limit_reached(enrollment.ledger)
        )
    if parent.approve or conflict is None:
        return parent.approve
    member = conflict.active
    return member is None or not reusable.may_replace(enrollment, parent, member, caller)


def _build_certificate_subject(
    enrollment: EnrollmentState,
    mesh: MeshRow,
    request: JoinMeshRequest,
    credential: JoinCredential,
    now: UnixSeconds,
) -> issue.CertificateSubject:
    """Build the certificate subject for a joining host.

    The TCP connection proves the host's source address, unless the host advertises only others: it
    then belongs to a proxy or NAT gateway. Any other SAN must be granted by the invite.
    """
    advertised = advertised_addresses.choose_for_peer(request.addresses, request.source)
    is_own = request.source in advertised or not advertised_addresses.is_routable(request.source)
    sources = [request.source] if is_own else []
    sans = build_policy_allowed_host_sans(
        mesh.policy, request.host, mesh.domain, sources, credential.granted_extra_sans
    )
    sans = host_domain.add_name_if_free(enrollment.ledger, mesh, request.host, sans, now)
    disallowed = [san for san in request.sans if san not in {request.host, *sans}]
    if disallowed:
        raise errors.NameNotAllowedError(
            "this credential does not allow " + ", ".join(repr(name) for name in disallowed[:8]),
            hint=f"create an invite with --name NAME, or request only {', '.join(sans)}",
        )
    return issue.CertificateSubject(enrollment.core.random_bytes(16).hex(), request.host, sans)


def _check_names_available(
    enrollment: EnrollmentState,
    mesh: MeshRow,
    caller: Caller,
    host: str,
    sans: Iterable[str],
    source: str,
) -> None:
    """Reject names and addresses that other members use, except the host's own source address."""
    requested = [san for san in sans if san != names.canonicalize_ip_address(source)]
    require_member_names_unused(enrollment.ledger, mesh, host, requested, now=caller.now)
    name_conflicts.check_addresses_unused(enrollment, host, requested, caller.now)


def _find_result_for_retried_join(
    enrollment: EnrollmentState, mesh: MeshRow, credential: JoinCredential, csr: CertificateRequest
) -> JoinAnswer | None:
    """Return the earlier result if this is a retry with the same key and credential."""
    host = credential.host
    member = enrollment.ledger.member_by_host(host)
    if member is not None:
        row = enrollment.ledger.find_certificate_by_key_hash(member.member_id, csr.key_hash)
        if row is not None and credential.may_refetch_member_certificate(
            member.member_id, csr.key_hash
        ):
            issued = issue.rebuild_issuance_reply(enrollment.authority, row)
            return _build_join_reply(
                enrollment, mesh, host, issued=issued, member_id=member.member_id
            )
    pending = enrollment.ledger.find_approval_by_host_and_key(host, csr.key_hash)
    if pending is not None and pending.state in {"pending", "approved"}:
        return _build_join_reply(enrollment, mesh, host, ticket=pending)
    return None


def _issue_after_approval(
    enrollment: EnrollmentState, batch: Batch, caller: Caller, row: ApprovalRow
) -> JoinAnswer:
    mesh = enrollment.node.require_active_primary_role()
    if row.state == "issued":
        return _build_reply_with_already_issued_cert(enrollment, mesh, row)
    conflict = name_conflicts.find_host_name_conflict(enrollment, row.host)
    name_conflicts.require_reuse_approved(enrollment, conflict, row)
    names.validate_joining_host_name(row.host, mesh.domain)
    # The host domain, or who holds the name under it, may have changed since the request.
    sans = host_domain.remove_name(row.sans, row.host, mesh.policy.host_domain)
    _check_names_available(enrollment, mesh, caller, row.host, sans, row.source)
    sans = host_domain.add_name_if_free(enrollment.ledger, mesh, row.host, sans, caller.now)
    if enrollment.ledger.joined_with_already_spent_totp_code(row.key_hash):
        raise errors.ApprovalDeniedError(
            "the same code was used earlier on another primary",
            hint="join again with a new code",
        )
    csr = parse_csr(row.csr)
    subject = issue.CertificateSubject(enrollment.core.random_bytes(16).hex(), row.host, sans)
    issued = issue.sign_member_certificate(enrollment.authority, caller, csr, subject)
    endpoint = NodeEndpoint(
        host=row.host,
        addresses=advertised_addresses.choose_for_peer(row.addresses[:ADDRESSES_MAX], row.source),
        enroll_port=row.enroll_port,
        mesh_port=row.mesh_port,
        server_name=names.make_tls_server_name(row.host, mesh.domain),
    )
    _use_invite_after_approval(enrollment, batch, row, subject)
    name_conflicts.replace_member(enrollment, batch, conflict)
    invite = enrollment.ledger.invite(row.invite_id)
    _assign_owner(enrollment, batch, subject, conflict, invite)
    _append_member_joined_to_journal(
        batch, subject, endpoint, row.method, approval_id=row.approval_id
    )
    _grant_invited_domains(enrollment, batch, subject, invite)
    issue.record_first_certificate(batch, csr, subject, issued)
    return _build_join_reply(enrollment, mesh, row.host, issued=issued, member_id=subject.member_id)


def _build_reply_with_already_issued_cert(
    enrollment: EnrollmentState, mesh: MeshRow, row: ApprovalRow
) -> JoinAnswer:
    """Return the certificate already issued for this approval, if the host is still active."""
    member = enrollment.ledger.member(row.member_id)
    if member is None or member.state != "active":
        raise errors.ApprovalDeniedError(
            f"{row.host} was revoked or replaced after it joined", hint="join again"
        )
    certificate = enrollment.ledger.find_certificate_by_key_hash(member.member_id, row.key_hash)
    if certificate is None:
        raise errors.ApprovalDeniedError(
            "the certificate for this request has since been replaced", hint="join again"
        )
    issued = issue.rebuild_issuance_reply(enrollment.authority, certificate)
    return _build_join_reply(
        enrollment, mesh, member.host, issued=issued, member_id=member.member_id
    )


def _use_invite_after_approval(
    enrollment: EnrollmentState, batch: Batch, row: ApprovalRow, subject: issue.CertificateSubject
) -> None:
    """Consume the invite behind an approved request, now that the join is succeeding.

    Raises:
        ApprovalDeniedError: The invite was used or revoked while the request was pending.
    """
    if not row.invite_id:
        return
    invite = enrollment.ledger.invite(row.invite_id)
    parent = enrollment.ledger.get_reusable_invite(invite.parent) if invite else None
    if invite is None or invite.state != "open" or (parent is not None and parent.is_revoked):
        raise errors.ApprovalDeniedError(
            "the invite was used or revoked while the request was pending",
            hint="ask for a new invite and join again",
        )
    batch.append(InviteUsed(row.invite_id, subject.member_id, row.key_hash), subject.host)


def _assign_owner(
    enrollment: EnrollmentState,
    batch: Batch,
    subject: issue.CertificateSubject,
    conflict: name_conflicts.NameConflict | None,
    invite: InviteRow | None,
) -> None:
    parent = enrollment.ledger.get_reusable_invite(invite.parent) if invite else None
    origin = parent or invite
    owners.assign_to_joining_host(
        enrollment.ledger,
        batch,
        subject.host,
        subject.member_id,
        replaced_id=conflict.member_id if conflict and conflict.active else "",
        invited=origin.person if origin else "",
    )


def _grant_invited_domains(
    enrollment: EnrollmentState,
    batch: Batch,
    subject: issue.CertificateSubject,
    invite: InviteRow | None,
) -> None:
    below = invite.below if invite else ()
    domain_grants.grant(enrollment.node, batch, subject.member_id, subject.host, below, "invite")


def _append_member_joined_to_journal(
    batch: Batch,
    subject: issue.CertificateSubject,
    endpoint: NodeEndpoint,
    method: str,
    approval_id: str = "",
) -> None:
    batch.append(
        MemberJoined(
            member_id=subject.member_id,
            host=subject.host,
            sans=subject.sans,
            role="member",
            endpoint=endpoint,
            method=method,
            approval_id=approval_id,
        ),
        actor=subject.host,
    )


def _build_join_reply(
    enrollment: EnrollmentState,
    mesh: MeshRow,
    host: str,
    *,
    issued: IssuedCertificateChain | None = None,
    member_id: str = "",
    ticket: ApprovalRow | None = None,
) -> JoinAnswer:
    is_held = (
        ticket is not None
        and ticket.method == "totp"
        and wrong_codes.is_limit_reached(enrollment.ledger)
    )
    return JoinAnswer(
        issued=issued,
        member_id=member_id,
        server_name=names.make_tls_server_name(host, mesh.domain),
        mesh_id=mesh.mesh_id,
        mesh_name=mesh.name,
        primary=endpoints.build_local_endpoint(enrollment.node, mesh.domain),
        term=enrollment.ledger.term,
        ticket_id=ticket.approval_id if ticket else "",
        words=ticket.words if ticket else (),
        retry_after_ms=POLL_INTERVAL_MS if ticket else 0,
        approval_reason=wrong_codes.REASON if is_held else "",
    )


def _audit_rejected_join(
    enrollment: EnrollmentState,
    batch: Batch,
    caller: Caller,
    request: JoinMeshRequest,
    error: errors.MeshError,
) -> None:
    """Journal a rejected join if it counts as a wrong code, or if the quotas allow it."""
    is_wrong_code = isinstance(error, wrong_codes.WrongCodeError)
    is_counted = is_wrong_code and not wrong_codes.is_limit_reached(enrollment.ledger)
    # Past the limit, all addresses share the quota of one.
    source = "wrong codes" if is_wrong_code else get_source_lockout_key(request.source)
    if is_counted or _acquire_audit_quota(enrollment, caller, (source, error.code)):
        claimed = quote_if_unprintable(request.host)[:253]
        fact = JoinRefused(claimed, request.source[:64], error.code.value, is_counted)
        batch.append(fact, "gateway")


def _acquire_audit_quota(enrollment: EnrollmentState, caller: Caller, key: tuple[str, str]) -> bool:
    """Allow at most one row every ten seconds for a source and error code, and fewer over time."""
    core = enrollment.core
    now_ms = caller.now_ms
    return (
        core.error_throttle.allow(key, now_ms, REJECTION_AUDIT_INTERVAL_MS)
        and core.write_limiter.try_acquire(key, now_ms, peer_auth.REJECTION_AUDIT_QUOTA)
        and core.write_limiter.try_acquire(
            "strangers", now_ms, peer_auth.UNAUTHENTICATED_AUDIT_QUOTA
        )
    )

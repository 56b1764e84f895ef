"""Renewal handlers: sign CSRs with fresh keys, run local renewal tasks, and record the results."""

from collections.abc import Sequence

from broker.common import errors
from broker.common.sentences import Command
from broker.server.authority.keys.machine_key import reject_possibly_impersonated_member
from broker.server.authority.signing import issue
from broker.server.authority.signing.trust import schedule_renewal_if_chain_outdated
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.engine.node.logic.certificate import LocalCertificateState
from broker.server.engine.peers.deployments import record_own_reports
from broker.server.engine.peers.peer_auth import authorize_member
from broker.server.engine.processes.state import AwaitedWorkerTask
from broker.server.holders.renewal_scheduling import authorization, rate_limit
from broker.server.holders.renewal_scheduling.deployment_reports import record_deployment_report
from broker.server.holders.renewal_scheduling.hook_events import detect_hook_events
from broker.server.holders.renewal_scheduling.local_retry import update_backoff_after_own_deployment
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.ledger.queries.roster import KEY_LOOKBACK
from broker.server.ledger.rows import CertifiedKeyRow, MemberRow
from broker.server.rules.pki.csr import CertificateRequest, parse_csr
from broker.server.rules.policy.renewal_schedule import compute_issuance_cooldown_left_ms
from broker.wire.base import Ack
from broker.wire.events import CertificateChanged, DeploymentsChanged, WorkAvailable
from broker.wire.hosts import renewal as wire
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.ids import Service
from broker.wire.people.ssh_trust import UNCHECKED
from broker.wire.processes import work
from broker.wire.reasons import Reason

THROTTLE_CERTIFICATE_COUNT = 16
"""Above this many valid certificates a member is throttled. A healthy member has two."""
THROTTLED_INTERVAL_S = 600
"""Throttled interval. It limits CRL growth but lets a member with a long-broken hook recover."""
LIVE_CERTIFICATES_MAX = 1_000
"""Hard limit of valid certificates per member. All of them go on the CRL if it is revoked."""


@handler(by=frozenset({Service.REMOTE_RENEWAL, Service.RENEWAL}), remembered=True)
def renew_certificate_for_work_lease(
    renewal: RenewalState, batch: Batch, caller: Caller, request: wire.RenewWithLease
) -> wire.RenewalAnswer:
    """Renew the host whose work lease the caller holds. A stale lease ID is rejected."""
    grant = renewal.processes.leases.require_active_lease(
        request.lease_id, caller.identity, caller.now_ms
    )
    renewal.authority.get_unlocked_issuer_or_raise()
    serial = ""
    match grant.item:
        case work.RenewMember(member_id=member_id, serial=serial):
            member = renewal.ledger.member(member_id)
        case work.RenewOwnCertificate(via_broker=True):
            member = renewal.ledger.member_by_host(renewal.node.host)
        case _:
            raise errors.ForbiddenError("this lease is not for a renewal at this broker")
    if member is None or member.state != "active":
        raise errors.NotAMemberError("the host was revoked during the renewal")
    authorization.require_proof_member_created_csr(renewal, caller, member, request)
    csr = parse_csr(request.csr)
    if serial and member.current_serial != serial:
        _require_same_key_if_already_renewed(renewal, member, csr)
    issued = _issue_or_reuse_certificate(renewal, batch, caller, member, csr)
    rate_limit.record_renewal_attempt_success(renewal, batch, member, pulled=False)
    return wire.RenewalAnswer(issued)


def _require_same_key_if_already_renewed(
    renewal: RenewalState, member: MemberRow, csr: CertificateRequest
) -> None:
    """Reject a second renewal under one work lease, unless the CSR repeats a certified key.

    This applies once the member has a newer certificate than when the lease was granted.

    Raises:
        LeaseLostError: The member was already renewed, under this lease or another.
    """
    if renewal.ledger.find_certificate_by_key_hash(member.member_id, csr.key_hash) is None:
        raise errors.LeaseLostError(
            f"{member.host} was already renewed after this lease was granted",
            hint="discard this work and request a new lease",
        )


@handler(by=Service.GATEWAY, remembered=True)
def renew_calling_peer_certificate(
    renewal: RenewalState, batch: Batch, caller: Caller, request: wire.RenewCallerCertificate
) -> wire.RenewalAnswer:
    """Renew a member at its own request over mutual TLS."""
    renewal.authority.get_unlocked_issuer_or_raise()
    member = authorize_member(renewal.node, batch, caller, request.peer)
    return wire.RenewalAnswer(renew_on_member_request(renewal, batch, caller, member, request.csr))


def renew_on_member_request(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    member: MemberRow,
    csr_der: bytes,
    *,
    by_old_key: bool = False,
) -> IssuedCertificateChain:
    """Renew an authenticated member at its own request, subject to its rate limit.

    `by_old_key` means that it authenticated with the key of an expired certificate.
    """
    csr = parse_csr(csr_der)
    if renewal.processes.leases.is_item_leased(("member", member.member_id)):
        rate_limit.reserve_next_slot(renewal, member, caller.now_ms)
        raise errors.RenewalInProgressError(
            f"the CA is renewing {member.host} right now", retry_after_ms=5000
        )
    keys = renewal.ledger.list_member_key_hashes(member.member_id, KEY_LOOKBACK)
    if any(key.key_hash == csr.key_hash for key in keys):
        return _issue_or_reuse_certificate(renewal, batch, caller, member, csr)
    _enforce_valid_certificate_limit(renewal, caller, member, keys)
    with rate_limit.rate_limit_member_renewal_request(
        renewal, batch, caller, member, keys[0] if keys else None
    ):
        return _issue_certificate_for_new_key(
            renewal, batch, caller, member, csr, by_old_key=by_old_key
        )


def _enforce_valid_certificate_limit(
    renewal: RenewalState, caller: Caller, member: MemberRow, keys: Sequence[CertifiedKeyRow]
) -> None:
    """Limit a member's valid certificates, because all of them go on the CRL if it is revoked."""
    valid_count = _count_unexpired_certificates(keys, caller)
    has_many = valid_count > THROTTLE_CERTIFICATE_COUNT
    if has_many:
        all_keys = renewal.ledger.list_member_key_hashes(
            member.member_id, LIVE_CERTIFICATES_MAX + 1
        )
        valid_count = _count_unexpired_certificates(all_keys, caller)
    if valid_count > LIVE_CERTIFICATES_MAX:
        raise errors.RenewalNotDueError(
            f"{member.host} already has {valid_count} valid certificates",
            hint="wait until older ones expire",
            retry_after_ms=3_600_000,
        )
    if not has_many:
        return
    wait_ms = compute_issuance_cooldown_left_ms(
        keys[0].not_before, caller.now, THROTTLED_INTERVAL_S * 1000
    )
    if wait_ms > 0:
        raise errors.ThrottledError(
            f"{member.host} already has more than {THROTTLE_CERTIFICATE_COUNT} valid certificates",
            hint=t"check its hooks and probes: {Command('certmesh hook log')}",
            retry_after_ms=wait_ms,
        )


def _count_unexpired_certificates(keys: Sequence[CertifiedKeyRow], caller: Caller) -> int:
    return sum(1 for key in keys if key.not_after > caller.now)


@handler(by=Service.GATEWAY, remembered=True)
def record_installed_certificate(
    renewal: RenewalState, batch: Batch, caller: Caller, request: wire.ReportInstalledCertificate
) -> Ack:
    """Record a member's report of the certificate that it serves."""
    renewal.node.require_active_primary_role()
    if request.peer is None:
        raise errors.ForbiddenError("a report from the mesh port must identify its peer")
    member = authorize_member(renewal.node, batch, caller, request.peer)
    report = (request.serial, request.state, request.detail)
    record_deployment_report(renewal, batch, member.member_id, report, source="report")
    return Ack()


@handler(by=Service.RENEWAL)
def record_own_certificate(
    renewal: RenewalState, batch: Batch, caller: Caller, request: wire.ReportOwnCertificate
) -> Ack:
    """Record this node's live certificate, and have the listeners reload if its serial changed.

    Raises:
        MalformedMessageError: The serial is missing, so revocation could not be checked.
    """
    node = renewal.node
    if request.present and not request.serial:
        raise errors.MalformedMessageError("the reported certificate has no serial")
    before = node.own_certificate
    certificate = LocalCertificateState(
        known=True,
        present=request.present,
        serial=request.serial,
        not_before=request.not_before,
        not_after=request.not_after,
        state=request.state,
        detail=request.detail,
        roots=request.roots,
        issuing=request.issuing,
        damage=request.damage,
        # A worker that has not checked SSH itself reports only that it is enabled.
        ssh=(before.ssh or request.ssh) if request.ssh == UNCHECKED else request.ssh,
        serving_until=before.compute_served_certificate_expiry(
            request.state, request.not_after, caller.now
        )
        if request.present
        else None,
    )
    node.set_own_certificate(certificate)
    record_own_reports(node, batch, request.deployments)
    if request.deployments is not None and renewal.processes.set_local_names(request.local_names):
        batch.publish(WorkAvailable(Service.ANNOUNCER))  # it also wakes the watchdog
    if certificate.ssh != before.ssh:  # `ssh revoke` waits for this report
        batch.publish(DeploymentsChanged())
    update_backoff_after_own_deployment(renewal, caller, before)
    detect_hook_events(renewal, batch)
    if schedule_renewal_if_chain_outdated(renewal.authority, caller.now):
        batch.publish(WorkAvailable(Service.RENEWAL))
    if request.present and before.serial != request.serial:
        batch.publish(CertificateChanged(request.serial))
    if request.present and node.is_active_primary and node.membership is not None:
        record = renewal.ledger.certificate(request.serial)
        if record is not None and record[0].member_id == node.membership.member_id:
            report = (request.serial, request.state, request.detail)
            record_deployment_report(
                renewal, batch, node.membership.member_id, report, source="report"
            )
    return Ack()


@handler(by=Service.CONSOLE)
def force_own_certificate_renewal(
    renewal: RenewalState, batch: Batch, caller: Caller, _request: wire.ForceRenewal
) -> Ack:
    """Make this node's own certificate due now.

    Raises:
        ThrottledError: The last attempt was too recent. The request is not queued.
        ClockSkewError: This node is the primary and its clock is too far off to sign.
    """
    if renewal.node.membership is None:
        raise errors.NoMeshError(
            "this host belongs to no mesh", hint=Command("certmesh join INVITE")
        )
    if renewal.node.role == "primary":
        issuer = renewal.authority.get_unlocked_issuer_or_raise()
        issue.check_clock_accurate_enough_to_sign(renewal.authority, caller, issuer)
    rate_limit.enforce_own_renewal_rate_limit(renewal, caller)
    renewal.request_forced_renewal()
    renewal.own_failure = ""
    batch.publish(WorkAvailable(Service.RENEWAL))
    return Ack()


@handler(by=Service.CONSOLE)
def wake_renewal_workers(
    _renewal: RenewalState, batch: Batch, _caller: Caller, _request: wire.WakeRenewalWorkers
) -> Ack:
    batch.publish(WorkAvailable(Service.RENEWAL))
    return Ack()


@handler(by=Service.GATEWAY)
def queue_key_and_csr_generation(
    renewal: RenewalState, batch: Batch, caller: Caller, request: wire.StartRekey
) -> DeferredReply:
    """Have the local renewal worker generate a key and CSR, and reply when it has."""
    authorization.authorize_push_renewal_peer(renewal, batch, caller, request)
    return _queue_task_for_local_worker(
        renewal, batch, caller, work.GenerateKeyAndCSR(renewal.node.host)
    )


@handler(by=Service.GATEWAY)
def queue_certificate_install(
    renewal: RenewalState, batch: Batch, caller: Caller, request: wire.StartCertificateInstall
) -> DeferredReply:
    """Have the local renewal worker install a certificate, and reply when it is deployed."""
    authorization.authorize_push_renewal_peer(renewal, batch, caller, request)
    item = work.InstallCertificate(renewal.node.host, request.leaf, request.issuing, request.cross)
    return _queue_task_for_local_worker(renewal, batch, caller, item)


@handler(by=Service.CONSOLE)
def start_hook_test(
    renewal: RenewalState, batch: Batch, caller: Caller, request: wire.StartHookTest
) -> DeferredReply:
    """Have a renewal worker test one hook under real conditions, and reply when it exits.

    Raises:
        NoMeshError: This node has no certificate to pass to the hook.
        UnavailableError: No renewal worker is running.
    """
    if renewal.node.membership is None:
        raise errors.NoMeshError(
            "this host belongs to no mesh", hint=Command("certmesh join INVITE")
        )
    if not renewal.processes.workers.has_live_worker(Service.RENEWAL):
        raise errors.UnavailableError(
            "no renewal process is running, so hooks cannot run", hint=Command("certmesh ps")
        )
    return _queue_task_for_local_worker(
        renewal, batch, caller, work.DryRunHook(renewal.node.host, request.hook)
    )


def _queue_task_for_local_worker(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    item: work.GenerateKeyAndCSR | work.InstallCertificate | work.DryRunHook,
) -> DeferredReply:
    renewal.processes.tasks.add(AwaitedWorkerTask(caller.request_id, item))
    renewal.core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    batch.publish(WorkAvailable(Service.RENEWAL))
    return DEFERRED


def _reject_possibly_forged_member(renewal: RenewalState, member: MemberRow) -> None:
    """Refuse to renew a member whose enrollment may be forged, after a CA rollover.

    Raises:
        NotAMemberError: The member's certificate was issued by a CA node that has since been
            revoked.
    """
    rollover = renewal.node.rollover()
    if rollover is not None and rollover.phase == "switched":
        reject_possibly_impersonated_member(renewal.authority, member, rollover.started_at)


def _issue_or_reuse_certificate(
    renewal: RenewalState, batch: Batch, caller: Caller, member: MemberRow, csr: CertificateRequest
) -> IssuedCertificateChain:
    """Issue a certificate for a new key, or return the current one if this is a retry."""
    existing = renewal.ledger.find_certificate_by_key_hash(member.member_id, csr.key_hash)
    if existing is None:
        return _issue_certificate_for_new_key(renewal, batch, caller, member, csr)
    if existing.serial == member.current_serial and existing.not_after > caller.now:
        return issue.rebuild_issuance_reply(renewal.authority, existing)
    raise errors.CSRRejectedError(
        "renewal requires a new key, but this key has already been certified",
        hint="remove the pending key and try again",
        reason=Reason.CSR_KEY_REUSED,
    )


def _issue_certificate_for_new_key(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    member: MemberRow,
    csr: CertificateRequest,
    *,
    by_old_key: bool = False,
) -> IssuedCertificateChain:
    """Issue a certificate for a key that has never been certified."""
    _reject_possibly_forged_member(renewal, member)
    if not member.current_serial:
        return issue.issue_first_certificate(
            renewal.authority, batch, caller, csr, issue.build_member_certificate_subject(member)
        )
    issued = issue.sign_member_certificate(
        renewal.authority, caller, csr, issue.build_member_certificate_subject(member)
    )
    issue.journal_certificate_renewal(batch, member, csr, issued, by_old_key=by_old_key)
    return issued

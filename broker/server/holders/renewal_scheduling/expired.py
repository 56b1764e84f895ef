"""Renew an expired certificate with a signature by its key, since mutual TLS would reject it.

A certificate that is not yet valid, because the issuer's clock was ahead, is replaced the same way.

The checks run cheapest first: nothing expensive happens until the caller has proved that it has the
key of a certificate in the roster. Only the CA's clock decides what has expired. The signature
covers the CSR, so a replayed request returns the same certificate.
"""

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from broker.common import errors
from broker.common.certfiles.x509_fields import format_serial
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.core.logic.lockout import get_source_lockout_key
from broker.server.engine.node import clock
from broker.server.engine.peers import peer_auth
from broker.server.holders.renewal_scheduling import old_key, refusals
from broker.server.holders.renewal_scheduling.handlers import renew_on_member_request
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.ledger.rows import CertificateRow, MemberRow, MeshRow
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.chain import (
    convert_to_utc_datetime,
    get_p256_public_key,
    parse_der_certificate,
)
from broker.server.rules.pki.csr import parse_csr
from broker.server.rules.policy import expired_grace
from broker.wire.hosts import renewal_proofs
from broker.wire.hosts.renewal import RenewalAnswer, RenewExpiredCertificate
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Service
from broker.wire.journal.facts import PeerCertificateRejected

REJECTION_AUDIT_INTERVAL_MS = 10_000
"""Audit at most one rejection per source and error code in this interval."""

_ECDSA = ec.ECDSA(hashes.SHA256())


@handler(by=Service.GATEWAY, remembered=True)
def renew_expired_certificate(
    renewal: RenewalState, batch: Batch, caller: Caller, request: RenewExpiredCertificate
) -> RenewalAnswer:
    """Renew a member's expired certificate within the policy's grace period.

    Raises:
        ThrottledError: The source failed too often, or the member was renewed too recently.
        NotAMemberError: The certificate is not in the roster, or was replaced long ago.
        BadCredentialError: The request is not signed by the certificate's key.
        RevokedError: The member or the certificate was revoked, or the member left.
        RenewalNotDueError: The certificate is still valid, so the mesh port must be used.
        CertificateExpiredError: The grace period has passed, the policy allows none, or a restore
            may have lost the member's revocation.
    """
    mesh = renewal.node.require_active_primary_role()
    renewal.authority.get_unlocked_issuer_or_raise()
    renewal.core.limiter.raise_if_expired_renewal_locked_out(request.source, caller.now_ms)
    try:
        member, certificate = _verify_key_possession(renewal, mesh, request, caller.now)
    except errors.MeshError as error:
        _audit_failed_key_possession_proof(renewal, batch, caller, request, error)
        raise
    try:
        old_key.require_trusted(renewal, member, certificate)
        clock.require_trusted_clock(renewal.node, caller)
        _check_grace_period(mesh, caller, member, certificate)
        old_key.require_revocations_known(renewal, mesh.policy, certificate, caller.now)
    except errors.MeshError as error:
        if isinstance(error, errors.NotAMemberError):
            refusals.record(renewal, member, error, caller.now)
        if error.code is not errors.ErrorCode.RENEWAL_NOT_DUE:
            peer = AuthenticatedPeer(
                certificate.serial,
                member.host,
                certificate.fingerprint,
                certificate.not_after,
                request.source,
                member.member_id,
            )
            peer_auth.audit_rejection(renewal.node, batch, caller, peer, error.code)
        raise
    _reject_csr_for_old_host_name(member, request.csr)
    return RenewalAnswer(
        renew_on_member_request(renewal, batch, caller, member, request.csr, by_old_key=True)
    )


def _verify_key_possession(
    renewal: RenewalState, mesh: MeshRow, request: RenewExpiredCertificate, now: UnixSeconds
) -> tuple[MemberRow, CertificateRow]:
    """Verify that the certificate's key signed the request, and return its member and record."""
    try:
        leaf = parse_der_certificate(request.leaf)
        key = get_p256_public_key(leaf)
    except ValueError as error:
        raise errors.NotAMemberError(
            f"not a certificate of this mesh: {error}",
            hint="only ECDSA P-256 keys can renew after expiry",
        ) from None
    record = renewal.ledger.certificate(format_serial(leaf))
    if record is None or record[1].fingerprint != compute_sha256_fingerprint(request.leaf):
        member = refusals.find_subject_of_lost_certificate(renewal, leaf)
        if member is not None and _is_signed_by(key, mesh, request):
            lost = errors.NotAMemberError("the CA has lost the record of its certificate")
            refusals.record(renewal, member, lost, now)
        raise errors.NotAMemberError(
            "this certificate belongs to no known host",
            hint=t"join again: {Command('certmesh join INVITE')}",
        )
    if not _is_signed_by(key, mesh, request):
        raise errors.BadCredentialError(
            "the request is not signed by the key of the expired certificate",
            hint=old_key.format_rejoin_hint(record[0].host),
        )
    return record


def _is_signed_by(
    key: ec.EllipticCurvePublicKey, mesh: MeshRow, request: RenewExpiredCertificate
) -> bool:
    statement = renewal_proofs.build_expired_cert_statement(mesh.mesh_id, request.leaf, request.csr)
    try:
        key.verify(request.signature, statement, _ECDSA)
    except InvalidSignature:
        return False
    return True


def _check_grace_period(
    mesh: MeshRow, caller: Caller, member: MemberRow, certificate: CertificateRow
) -> None:
    """Require that the certificate has expired and is still within the grace period.

    A certificate is valid in its last second (RFC 5280 section 4.1.2.5), but OpenSSL already
    rejects it then, so that second counts as expired here.
    """
    if certificate.not_before > caller.now:
        return  # issued while a clock was ahead, so no peer accepts it yet
    overdue_s = caller.now - certificate.not_after
    grace_s = mesh.policy.expired_grace_s
    expiry = _format_utc(certificate.not_after)
    if overdue_s < 0:
        raise errors.RenewalNotDueError(
            f"the certificate of {member.host} is valid until {expiry}; the CA's time is "
            f"{_format_utc(caller.now)}",
            hint="renew over the mesh port; if the host sees it as expired, its clock is wrong",
        )
    if expired_grace.covers(mesh.policy, overdue_s):
        return
    # Use timestamps, not durations, so that repeated errors are identical and reported once.
    if grace_s:
        ended = _format_utc(certificate.not_after + grace_s)
        reason = f"the grace period for renewal ended at {ended} (expired_grace)"
    else:
        reason = "this mesh does not allow renewal after expiry (expired_grace 0s)"
    raise errors.CertificateExpiredError(
        f"the certificate of {member.host} expired at {expiry}, and {reason}",
        hint=old_key.suggest_remedy(mesh.policy, member.host, overdue_s),
    )


def _reject_csr_for_old_host_name(member: MemberRow, csr: bytes) -> None:
    """Reject a CSR for a renamed member's old name. The host could not use the new certificate."""
    name = parse_csr(csr).common_name
    if name and name != member.host and name not in member.sans:
        raise errors.ConflictError(
            f"the CSR is for {name!r}, but that host is now named {member.host}",
            hint=old_key.format_rejoin_hint(member.host),
        )


def _format_utc(at: int) -> str:
    return convert_to_utc_datetime(at).strftime("%Y-%m-%dT%H:%M:%SZ")


def _audit_failed_key_possession_proof(
    renewal: RenewalState,
    batch: Batch,
    caller: Caller,
    request: RenewExpiredCertificate,
    error: errors.MeshError,
) -> None:
    """Count a failed proof toward the source's lockout, and journal it within the audit quotas."""
    core = renewal.core

    if core.limiter.record_proof_of_possession_failure(request.source, caller.now_ms):
        log(EventName.AUTH_THROTTLED, source=request.source, method="expired")
    key = ("expired", get_source_lockout_key(request.source), error.code)
    if not core.error_throttle.allow(key, caller.now_ms, REJECTION_AUDIT_INTERVAL_MS):
        return
    if not core.write_limiter.try_acquire(key, caller.now_ms, peer_auth.REJECTION_AUDIT_QUOTA):
        return
    if core.write_limiter.try_acquire(
        "strangers", caller.now_ms, peer_auth.UNAUTHENTICATED_AUDIT_QUOTA
    ):
        batch.append(PeerCertificateRejected(request.source[:64], "", error.code.value), "gateway")

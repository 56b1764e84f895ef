"""Handlers that recover revocations which the primary has lost but a member still has.

The primary adopts only what this CA has signed: a trust bundle or a CRL. A member's word alone
revokes nothing.

A host that joined in the lost period is missing from the roster, and may report a bundle too. A
stolen CA key could forge such a host. Its report therefore never starts a rollback recovery, after
which unrecorded certificates are accepted, and it is refused while the CA is being replaced.
"""

from broker.common.errors import BundleRejectedError, NotAMemberError, ThrottledError
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing.bundle import get_or_sign_trust_bundle
from broker.server.authority.signing.trust import (
    list_trusted_issuing_certs,
    verify_trust_bundle_from_peer,
)
from broker.server.cluster.failover import lost_revocations
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.core.logic.write_limits import RateQuota
from broker.server.engine.node.logic.revocations import (
    NO_EXPIRY,
    RevocationEvidence,
    select_expired_revocations,
)
from broker.server.engine.peers.peer_auth import authorize_member, reject_revoked_peer
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.server.rules.pki.crl import list_crl_serials, verify_crl
from broker.wire.base import Ack
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.ids import Service
from broker.wire.revocation import reports as wire

REPORT_QUOTA = RateQuota(16, 5_000)
"""Reports per member, and for all unknown hosts. Each takes a signature check and a scan."""


@handler(by=Service.GATEWAY)
def apply_revocations_reported_by_member(
    publishing: PublishingState, batch: Batch, caller: Caller, request: wire.ReportRevocations
) -> wire.RevocationsAdopted:
    """On the primary, apply lost revocations from a signed trust bundle or CRL sent by a member.

    Raises:
        BundleRejectedError: The proof is not signed by this mesh's CA.
        ThrottledError: The member reports too often.
    """
    if (
        publishing.node.role != "primary"
        or not publishing.node.hold_reason()
        or not request.proof.bundle
    ):
        # While it recovers, a bundle answers its poll.
        publishing.node.require_active_primary_role()
    try:
        member = authorize_member(publishing.node, batch, caller, request.peer)
    except NotAMemberError:
        if not request.proof.bundle or not _may_be_lost_member(publishing, caller, request.peer):
            raise
        reject_revoked_peer(publishing.node, batch, caller, request.peer)
        _take_from_quota(publishing, caller, "unknown")
        host = request.peer.host
        raw = request.proof.bundle
        body = verify_trust_bundle_from_peer(publishing.authority, raw, caller.now)
        lost_revocations.apply_bundle(publishing.failover, batch, caller.now, host, body)
        return _build_reply(publishing, batch, caller)
    _take_from_quota(publishing, caller, member.member_id)
    if request.proof.bundle:
        body = verify_trust_bundle_from_peer(publishing.authority, request.proof.bundle, caller.now)
        lost_revocations.recover_from_member_bundle(
            publishing.failover, batch, caller, member.host, body
        )
        publishing.node.require_active_primary_role()  # the bundle may have revealed a rollback
    else:
        _require_crl_signed_by_this_ca(publishing, request.proof.crl)
        evidence = RevocationEvidence()
        # What this node already lists is no news about a holder, who may only have been renamed.
        memory = publishing.node.mesh_view.revocations
        evidence.add(memory.omitted)
        expired = select_expired_revocations(memory.departed, caller.now)
        serials = sorted(list_crl_serials(request.proof.crl, skip_tests=True) - expired.keys())
        evidence.add(dict.fromkeys(serials, NO_EXPIRY), is_bare=True)
        lost_revocations.apply_missing(
            publishing.failover, batch, caller.now, member.host, evidence
        )
    return _build_reply(publishing, batch, caller)


def _may_be_lost_member(
    publishing: PublishingState, caller: Caller, peer: AuthenticatedPeer
) -> bool:
    return (
        publishing.node.rollover() is None
        and peer.not_after >= caller.now
        and publishing.ledger.find_certificate(peer.serial) is None
        and publishing.ledger.get_guest(peer.member_id) is None
    )


def _take_from_quota(publishing: PublishingState, caller: Caller, sender: str) -> None:
    if not publishing.core.write_limiter.try_acquire(
        ("revocations", sender), caller.now_ms, REPORT_QUOTA
    ):
        raise ThrottledError("too many reports", retry_after_ms=REPORT_QUOTA.every_ms)


def _build_reply(
    publishing: PublishingState, batch: Batch, caller: Caller
) -> wire.RevocationsAdopted:
    get_or_sign_trust_bundle(publishing.authority, batch, caller.now)
    return wire.RevocationsAdopted(
        publishing.ledger.term, publishing.node.get_last_bundle_change_sequence()
    )


def _require_crl_signed_by_this_ca(publishing: PublishingState, crl: bytes) -> None:
    for issuing in list_trusted_issuing_certs(publishing.authority):
        try:
            if verify_crl(crl, issuing, None) is not None:
                return
        except ValueError:
            continue
    raise BundleRejectedError("the report contains no bundle or CRL signed by this mesh's CA")


@handler(by=Service.ROSTER_SYNC)
def record_revocation_proof_accepted(
    publishing: PublishingState,
    batch: Batch,
    _caller: Caller,
    request: wire.MarkRevocationsReported,
) -> Ack:
    """Record that the primary has accepted this node's evidence of revocations it had lost."""
    revocation_memory.discard_acknowledged_proof(
        publishing.node, batch, request.proof, request.answer
    )
    return Ack()

"""Decide whether a host may renew with the key of an expired certificate.

Invariant: expiry ends no revocation. A serial leaves CRLs and trust bundles when it expires, so
these checks use what outlasts it: the member ID, the key and the list of host certificates.
"""

from broker.common import errors
from broker.common.sentences import Command, Sentence, Wording, on_host
from broker.server.engine.node.logic import revocations
from broker.server.engine.peers.peer_auth import REMOTE_REJOIN_HINT
from broker.server.holders.renewal_scheduling.authorization import (
    get_member_newest_and_served_serials,
)
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.ledger.rows import CertificateRow, MemberRow
from broker.server.rules.pki.chain import get_subject_key_identifier, was_leaf_issued_by_key_id
from broker.server.rules.policy import expired_grace
from broker.wire.authority.policy import Policy
from broker.wire.codec import decode_journal_record
from broker.wire.journal.facts import PolicyChanged

WITNESS_CANDIDATES_MAX = 64
WITNESS_ADVICE = (
    "start a host whose certificate is valid; or revoke every lost host again, and then"
)


def require_trusted(renewal: RenewalState, member: MemberRow, certificate: CertificateRow) -> None:
    """Reject a certificate that is revoked, superseded, or issued by a retired CA."""
    hint = format_rejoin_hint(member.host)
    if member.state != "active" or certificate.state == "revoked":
        raise errors.RevokedError(f"{member.host} was revoked or has left", hint=hint)
    if renewal.ledger.is_key_compromised(certificate.key_hash):
        raise errors.RevokedError(f"this key of {member.host} was revoked", hint=hint)
    if _is_revoked_outside_journal(renewal, certificate):
        raise errors.RevokedError(f"this certificate of {member.host} was revoked", hint=hint)
    # The DER comes from the roster, so its authority key identifier can be trusted.
    if not any(
        was_leaf_issued_by_key_id(certificate.certificate, get_subject_key_identifier(der))
        for der in get_active_issuing_certificates(renewal)
    ):
        raise errors.NotAMemberError(
            f"the certificate of {member.host} was issued by a CA that has been replaced", hint=hint
        )
    if certificate.serial not in get_member_newest_and_served_serials(renewal, member):
        raise errors.NotAMemberError(
            f"this certificate of {member.host} has been superseded by newer ones",
            hint=t"if its disk was restored, rejoin; {hint}",
        )


def _is_revoked_outside_journal(renewal: RenewalState, certificate: CertificateRow) -> bool:
    identifier = revocations.make_host_certificate_id(certificate.serial, certificate.not_after)
    keys = (
        certificate.serial,
        revocations.make_key(revocations.HOST_CERTIFICATE_KIND, identifier),
        revocations.make_key(revocations.MEMBER_KIND, certificate.member_id),
        revocations.make_key("key", certificate.key_hash),
    )
    return any(key in renewal.node.mesh_view.revocations.omitted for key in keys)


def get_active_issuing_certificates(renewal: RenewalState) -> set[bytes]:
    """Return the active issuing certificates: the current one and, during a rollover, the other.

    The newest bundle is not consulted, because it may predate the end of a rollover.
    """
    rollover = renewal.node.rollover()
    vault = renewal.authority.get_current_vault()
    both = {rollover.issuing, rollover.retiring_issuing} if rollover is not None else set()
    return {vault.issuing if vault else b"", *both} - {b""}


def require_revocations_known(
    renewal: RenewalState, policy: Policy, certificate: CertificateRow, now: int
) -> None:
    """After a restore, reject an absent host until another host or the operator has had a say."""
    restore = renewal.failover.restored
    host = certificate.host
    if restore is None or host not in restore.mark.silent:
        return
    if _has_witness(renewal, set(restore.mark.silent)):
        return
    if _has_grace_changed(renewal, restore.mark.new_term):
        return
    raise errors.CertificateExpiredError(
        f"the CA was restored, and no other host has told it whether {host} was revoked",
        hint=t"{WITNESS_ADVICE} {suggest_remedy(policy, host, now - certificate.not_after)}",
    )


def _has_witness(renewal: RenewalState, silent: set[str]) -> bool:
    """Return whether a host from before the restore has shown its trust bundle since."""
    ledger = renewal.ledger
    restored_at = renewal.node.restored_at() or 0
    candidates = ledger.list_active_members_page("", len(silent) + WITNESS_CANDIDATES_MAX)
    for member_id, host in candidates:
        query = renewal.failover.bundle_queries.get(host)
        if host in silent or host == renewal.node.host or (query and not query.is_answered):
            continue
        member = ledger.member(member_id)
        if member is not None and member.joined_at < restored_at:
            return True
    return False


def _has_grace_changed(renewal: RenewalState, term: int) -> bool:
    records = map(decode_journal_record, renewal.ledger.list_policy_changes_since(term))
    return any(
        isinstance(record, PolicyChanged) and "expired_grace_s" in record.changed
        for record in records
    )


def suggest_remedy(policy: Policy, host: str, overdue_s: int) -> Wording:
    """Prefer a grace period, because rejoining revokes the host's services."""
    command = expired_grace.suggest_command(policy, overdue_s)
    return on_host("the CA", command) if command else format_rejoin_hint(host)


def format_rejoin_hint(host: str) -> Wording:
    return Sentence(
        t"{Command(f'certmesh invite create {host} --rejoin', on='the CA')}; on this host: "
        t"{REMOTE_REJOIN_HINT}"
    )

"""Why the CA refuses to renew an expired host that the grace period would cover.

Such a host cannot send heartbeats, so it would otherwise look as if it were switched off.
"""

from cryptography import x509
from cryptography.x509.oid import NameOID

from broker.common.errors import CertificateExpiredError, MeshError
from broker.common.sentences import Command
from broker.common.units import DAY_S, UnixSeconds
from broker.server.holders.renewal_scheduling import old_key
from broker.server.holders.renewal_scheduling.state import RenewalRefusal, RenewalState
from broker.server.ledger.rows import CertificateRow, MemberRow
from broker.server.rules.pki.chain import check_issued_by, parse_der_certificate
from broker.server.rules.policy import expired_grace
from broker.wire.monitoring.problems import Action, build_action

LASTS_S = DAY_S
"""A running host asks again within the hour."""


def record(renewal: RenewalState, member: MemberRow, error: MeshError, now: UnixSeconds) -> None:
    """Remember that a host has proved to have a certificate with which it can never renew."""
    if member.state == "active":
        renewal.refusals[member.member_id] = RenewalRefusal(
            error.detail, member.current_serial, now
        )


def find_subject_of_lost_certificate(
    renewal: RenewalState, leaf: x509.Certificate
) -> MemberRow | None:
    """Return the member to which this CA issued a certificate that the ledger does not have."""
    ids = leaf.subject.get_attributes_for_oid(NameOID.SERIAL_NUMBER)
    member = renewal.ledger.member(str(ids[0].value)) if ids else None
    for issuing in old_key.get_active_issuing_certificates(renewal) if member else ():
        try:
            check_issued_by(leaf, parse_der_certificate(issuing))
        except ValueError:
            continue
        return member
    return None


def find(
    renewal: RenewalState, member: MemberRow, certificate: CertificateRow | None, now: UnixSeconds
) -> tuple[str, Action] | None:
    """Return the reason and the remedy if the CA has refused a host, or would after a restore."""
    rejoin = Command(f"certmesh invite create {member.host} --rejoin")
    if (refusal := _find_current(renewal, member, now)) is not None:
        return refusal.detail, build_action(rejoin)
    if certificate is None or certificate.not_after > now or member.state != "active":
        return None
    mesh = renewal.node.get_mesh_row()
    assert mesh is not None
    policy = mesh.policy
    try:
        old_key.require_revocations_known(renewal, policy, certificate, now)
    except CertificateExpiredError as error:
        command = expired_grace.suggest_command(policy, now - certificate.not_after) or rejoin
        return error.detail, build_action(command, advice=old_key.WITNESS_ADVICE)
    return None


def _find_current(
    renewal: RenewalState, member: MemberRow, now: UnixSeconds
) -> RenewalRefusal | None:
    refusal = renewal.refusals.get(member.member_id)
    if refusal is None:
        return None
    beat = renewal.node.presence.get(member.member_id)
    has_returned = beat is not None and beat.seen_at >= refusal.at
    has_changed = member.state != "active" or member.current_serial != refusal.serial
    if has_returned or has_changed or now - refusal.at > LASTS_S:
        del renewal.refusals[member.member_id]
        return None
    return refusal

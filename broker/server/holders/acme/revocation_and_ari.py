"""ACME certificate revocation and renewal information (ARI, RFC 9773)."""

from cryptography import x509

from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.errors import ForbiddenError, NotFoundError, RevokedError
from broker.common.units import UnixSeconds
from broker.server.authority.revocation import record as revocation
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.holders.acme.accounts import (
    ACTOR,
    authenticate_account,
    find_active_guest_for_account,
)
from broker.server.holders.acme.state import ACMEState
from broker.server.ledger.rows import GuestCertificateRow
from broker.server.rules.pki.chain import get_subject_key_identifier
from broker.wire.base import Ack
from broker.wire.certificates.acme import GetRenewalWindow, RenewalWindow, RevokeACMECertificate
from broker.wire.ids import Service
from broker.wire.journal.records.revocation import KEY_COMPROMISE_REASON

RENEWAL_WINDOW = (0.60, 0.67)
"""Suggested renewal window as fractions of the lifetime, earlier than clients' own defaults."""
OVERDUE_OFFSET_S = 3_600
REVOCATION_REASONS = {
    1: KEY_COMPROMISE_REASON,
    3: "affiliation changed",
    4: "superseded",
    5: "out of service",
}


@handler(by=Service.ACME)
def revoke_acme_certificate(
    acme: ACMEState, batch: Batch, _caller: Caller, request: RevokeACMECertificate
) -> Ack:
    """Revoke a certificate at the request of an ACME client.

    The request must be signed with the certificate's own key, or by an ACME account of the guest
    that the certificate was issued to.
    """
    acme.node.require_active_primary_role()
    row = _find_guest_certificate(acme, request.certificate)
    if request.signer is not None:
        guest = find_active_guest_for_account(acme, authenticate_account(acme, request.signer))
        is_authorized = guest is not None and guest.guest_id == row.guest_id
    else:
        is_authorized = request.by_key == row.key_hash
    if not is_authorized:
        raise ForbiddenError(
            "this certificate belongs to another device",
            hint="sign the request with the certificate's key or its account key",
        )
    if row.state == "revoked":
        raise RevokedError("this certificate is already revoked")
    reason = REVOCATION_REASONS.get(request.reason, "requested by its owner")
    entry = acme.ledger.find_certificate(row.serial)
    assert entry is not None
    revocation.record_revocation(
        acme.ledger, batch, revocation.build_certificate_record(acme.ledger, entry, reason), ACTOR
    )
    return Ack()


@handler(by=Service.ACME)
def get_renewal_window(
    acme: ACMEState, _batch: Batch, caller: Caller, request: GetRenewalWindow
) -> RenewalWindow:
    """Return the suggested renewal window.

    It is in the past if the certificate is revoked or its issuer has been replaced.
    """
    acme.node.require_active_primary_role()
    row = acme.ledger.get_guest_certificate(request.serial)
    if row is None or _get_authority_key_id(row.certificate) != request.issuer:
        raise NotFoundError("this CA has no record of the certificate")
    issuing = get_subject_key_identifier(acme.authority.get_unlocked_issuer_or_raise().issuing_der)
    if row.state == "revoked" or issuing.hex() != request.issuer:
        return RenewalWindow(
            UnixSeconds(caller.now - 2 * OVERDUE_OFFSET_S),
            UnixSeconds(caller.now - OVERDUE_OFFSET_S),
            is_revoked=row.state == "revoked",
        )
    lifetime_s = row.not_after - row.not_before
    begin, end = (
        UnixSeconds(row.not_before + int(lifetime_s * fraction)) for fraction in RENEWAL_WINDOW
    )
    return RenewalWindow(begin, end)


def _get_authority_key_id(der: bytes) -> str:
    extensions = x509.load_der_x509_certificate(der).extensions
    authority = extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    return (authority.key_identifier or b"").hex()


def _find_guest_certificate(acme: ACMEState, der: bytes) -> GuestCertificateRow:
    try:
        serial = x509.load_der_x509_certificate(der).serial_number
    except PARSE_ERRORS:
        raise NotFoundError("the certificate cannot be parsed") from None
    row = acme.ledger.get_guest_certificate(f"{serial:x}")
    if row is None or row.certificate != der:
        raise NotFoundError("this CA did not issue the certificate to a device")
    return row

"""External account binding (EAB) keys, one per guest (RFC 8555 section 7.3.4).

A key stays valid until its guest is revoked, so a client that lost its account can register again.
"""

from collections.abc import Iterator

from broker.common.errors import BadCredentialError, CALockedError
from broker.common.sentences import Command
from broker.server.authority.keys.rollover_keys import get_inactive_ca_wrapping_key
from broker.server.holders.acme.state import ACMEState
from broker.server.ledger.rows import GuestRow
from broker.server.rules.pki.eab import derive_eab_key as binding_key
from broker.server.rules.pki.eab import is_eab_mac_valid
from broker.wire.certificates.acme import ExternalAccountBinding


def derive_eab_key(acme: ACMEState, guest: GuestRow) -> bytes:
    """Derive the guest's EAB HMAC key. Raises `CALockedError` if the CA is locked."""
    return next(_iter_candidate_eab_keys(acme, guest.guest_id))


def verify_account_binding(acme: ACMEState, binding: ExternalAccountBinding) -> GuestRow:
    """Verify an external account binding and return the guest it belongs to.

    Raises:
        BadCredentialError: The key ID or HMAC key is invalid, or the guest is revoked.
        CALockedError: The CA is locked, so EAB keys cannot be derived.
    """
    guest = acme.ledger.get_guest(binding.kid)
    if guest is None or not is_eab_mac_valid(
        binding, _iter_candidate_eab_keys(acme, guest.guest_id)
    ):
        raise BadCredentialError(
            "the EAB key ID and HMAC key do not match, or were not issued by this CA",
            hint=t"to show both again, {Command('certmesh device invite LABEL', on='the CA')}",
        )
    if not guest.is_active:
        raise BadCredentialError(
            f"the device {guest.label} was revoked, so its EAB key is no longer valid",
            hint=Command(f"certmesh device invite {guest.label} --name NAME", on="the CA"),
        )
    return guest


def _iter_candidate_eab_keys(acme: ACMEState, guest_id: str) -> Iterator[bytes]:
    """Yield the EAB key derived from the active CA, then from the other CA during a rollover."""
    mesh = acme.node.require_active_primary_role()
    unlocked = acme.authority.keys.opened
    if unlocked is None:
        raise CALockedError.on_host(acme.node.host)
    yield binding_key(unlocked.wrapping_key, mesh.mesh_id, guest_id)
    rollover = acme.node.rollover()
    if rollover is not None:
        for pin in (rollover.pin, rollover.retiring_pin):
            key = get_inactive_ca_wrapping_key(acme.authority, pin)
            if key is not None:
                yield binding_key(key, mesh.mesh_id, guest_id)

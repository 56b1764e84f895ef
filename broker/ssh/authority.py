"""Publish the SSH CA keys, sign with them, and journal revocations."""

from broker.authority.bundle import get_or_sign_trust_bundle
from broker.authority.issue import (
    check_clock_accurate_enough_to_sign,
    make_serial_from_random_bytes,
)
from broker.authority.revocation import record_revocation
from broker.authority.ssh_trust import get_ssh_ca_keys_and_revocations
from broker.authority.trust import unlock_inactive_ca_issuer
from broker.core.batch import Batch
from broker.core.caller import Caller
from broker.core.handler import handler
from broker.ledger.ssh import SSHCertificateRow
from broker.node.standby_levels import (
    list_standbys_below_format_level,
    require_standbys_support_format_level,
)
from broker.pki.authority import compute_sha256_fingerprint
from broker.pki.issuer import Issuer
from broker.pki.ssh import get_ssh_ca_public_key
from broker.roster.state import RosterState
from broker.wire.events import BundleChanged, WorkAvailable
from broker.wire.fact_levels import SSH_LEVEL
from broker.wire.facts_ssh import SSHAuthorityPublished, SSHRevoked
from broker.wire.ids import Service
from broker.wire.ssh import GetSSHTrust, SSHTrustView
from broker.wire.ssh_trust import RevokedSSHSerial

ACTOR = "broker"
SERIAL_BYTES = 8


@handler(by=frozenset({Service.CONSOLE, Service.RENEWAL, Service.ROSTER_SYNC}))
def get_ssh_trust_view(
    roster: RosterState, batch: Batch, caller: Caller, _request: GetSSHTrust
) -> SSHTrustView:
    """Return the SSH CA keys and revocations. Any node can answer, from its verified bundle."""
    _, bundle = get_or_sign_trust_bundle(roster.authority, batch, caller.now)
    trust = get_ssh_ca_keys_and_revocations(roster.node, bundle)
    if bundle is None:
        return SSHTrustView(trust, "", 0, 0)
    return SSHTrustView(trust, bundle.pin, bundle.head.term, bundle.bundle_sequence)


def prepare_ssh_ca_for_signing(
    roster: RosterState, batch: Batch, caller: Caller
) -> tuple[Issuer, str]:
    """Check that the CA can sign SSH certificates; return its issuer and root fingerprint.

    This also publishes the SSH CA keys.
    """
    issuer = roster.authority.get_unlocked_issuer_or_raise()
    check_clock_accurate_enough_to_sign(roster.authority, caller)
    publish_ssh_ca_keys_in_bundle(roster, batch)
    return issuer, compute_sha256_fingerprint(issuer.root_der)


def generate_ssh_certificate_serial(roster: RosterState) -> str:
    return f"{make_serial_from_random_bytes(roster.core.random_bytes(SERIAL_BYTES)):016x}"


def publish_ssh_ca_keys_in_bundle(roster: RosterState, batch: Batch) -> None:
    """Add any missing SSH CA keys to the trust bundle. A rollover has keys for both CAs."""
    require_standbys_support_format_level(roster.node, "SSH certificates", SSH_LEVEL)
    published, rollover = roster.ledger.list_ssh_authorities(), roster.node.rollover()
    issuers = [roster.authority.keys.issuer]
    if rollover is not None and not {rollover.pin, rollover.retiring_pin} <= published.keys():
        issuers.append(unlock_inactive_ca_issuer(roster.authority))
    for issuer in filter(None, issuers):
        if (pin := compute_sha256_fingerprint(issuer.root_der)) not in published:
            keys = get_ssh_ca_public_key(issuer, "host"), get_ssh_ca_public_key(issuer, "user")
            batch.append(SSHAuthorityPublished(pin, *keys), ACTOR)
            batch.publish(BundleChanged(roster.ledger.get_last_bundle_change_sequence()))


def record_ssh_revocation(roster: RosterState, batch: Batch, fact: SSHRevoked, actor: str) -> None:
    """Journal an SSH revocation, and wake the renewal worker to report it as enforced here."""
    publish_ssh_ca_keys_in_bundle(roster, batch)
    record_revocation(roster.ledger, batch, fact, actor)
    batch.publish(WorkAvailable(Service.RENEWAL))


def revoke_outdated_ssh_certificates(
    roster: RosterState, batch: Batch, rows: list[SSHCertificateRow], reason: str, actor: str
) -> None:
    """Revoke SSH certificates of one host or user by serial, without revoking their keys."""
    if rows:
        serials = tuple(RevokedSSHSerial(row.serial, row.not_after) for row in rows)
        fact = SSHRevoked(rows[0].usage, rows[0].label, reason, serials=serials)
        record_ssh_revocation(roster, batch, fact, actor)


def publish_ssh_keys_of_next_ca(roster: RosterState, batch: Batch) -> None:
    """During a rollover, publish the next CA's SSH keys if the mesh uses SSH."""
    node = roster.node
    if not node.is_active_primary or node.rollover() is None:
        return
    if roster.ledger.list_ssh_authorities() and not list_standbys_below_format_level(
        node, SSH_LEVEL
    ):
        publish_ssh_ca_keys_in_bundle(roster, batch)

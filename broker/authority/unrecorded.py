"""Find the certificates that a holder uses but the ledger lacks, so that they end with the holder.

A failover or a restore can lose the record of a renewal. Nodes refuse a revoked holder by its ID,
but the CRL and OCSP go by serial number. The primary learns a member's serial from TLS, and that of
a service from its host's report. A host can lie, so a report counts only if an operator revokes.
"""

import msgspec

from broker.core.batch import Batch
from broker.ledger.ledger import Ledger
from broker.node.deployments import load_saved_reports_of
from broker.policy.renewal_schedule import GUEST_LIFETIME_S_MAX
from broker.wire.roster import AuthenticatedPeer

LOCAL_PREFIX = "unrecorded."
SERIALS_MAX = 4
"""Per member, so that a stolen CA key cannot fill the CRL with forged certificates."""

Expiries = dict[str, int]


def remember(ledger: Ledger, batch: Batch, peer: AuthenticatedPeer) -> bool:
    """Store the serial that a known member has presented if it is new, and return whether it is."""
    if peer.not_after < batch.now or ledger.find_certificate(peer.serial) is not None:
        return False
    known = list_presented(ledger, peer.member_id, batch.now)
    if peer.serial in known or len(known) >= SERIALS_MAX:
        return False
    known[peer.serial] = peer.not_after
    batch.set_node_local_value(LOCAL_PREFIX + peer.member_id, msgspec.msgpack.encode(known))
    return True


def list_presented(ledger: Ledger, member_id: str, now: int) -> Expiries:
    """Return the unexpired certificates that the ledger lacked when the member presented them."""
    raw = ledger.get_local_value(LOCAL_PREFIX + member_id)
    stored = msgspec.msgpack.decode(raw, type=Expiries) if raw else {}
    return {serial: expiry for serial, expiry in stored.items() if expiry >= now}


def list_deployed(ledger: Ledger, member_id: str, now: int, service: str = "") -> Expiries:
    """Return the unexpired certificates that a member reports for one service, or for all."""
    return {
        report.serial: min(report.not_after, now + GUEST_LIFETIME_S_MAX)
        for report in load_saved_reports_of(ledger, member_id)
        if service in {"", report.label} and report.not_after and report.not_after >= now
    }

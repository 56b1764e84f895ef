"""Find the certificates that a holder uses but the ledger lacks, so that they end with the holder.

A failover or a restore can lose the record of a renewal. Nodes refuse a revoked holder by its ID,
but the CRL and OCSP go by serial number. The primary learns a member's serial from TLS, and that of
a service from its host's report. A host can lie, so its report counts only for serials that the
ledger lacks, and only when its grant or its membership ends, which it cannot repeat by itself.
"""

import msgspec

from broker.server.engine.core.batch import Batch
from broker.server.engine.peers.deployments import load_saved_reports_of
from broker.server.ledger.ledger import Ledger
from broker.server.rules.policy.renewal_schedule import GUEST_LIFETIME_S_MAX
from broker.wire.hosts.roster import AuthenticatedPeer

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
    """Return the CA's unexpired certificates that a member reports for one service, or all."""
    expiries: Expiries = {}
    for report in load_saved_reports_of(ledger, member_id):
        if service in {"", report.label} and not report.source:
            expiries[report.serial] = report.not_after or 0
            expiries |= {one.serial: one.not_after for one in report.stored}
    latest = now + GUEST_LIFETIME_S_MAX
    return {serial: min(end, latest) for serial, end in expiries.items() if serial and end >= now}


def list_all(ledger: Ledger, member_id: str, now: int) -> Expiries:
    """Return the certificates that a member has presented, and those of all its services."""
    return list_presented(ledger, member_id, now) | list_deployed(ledger, member_id, now)

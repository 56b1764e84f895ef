"""Which CAs' keys a member may have.

Key holders fetch each new key by themselves, and the journal does not record that. A member that
ever received a key therefore counts as having every CA that was created before it lost its role.
"""

from broker.server.cluster.replication.logic import merge
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.queries.split_brain_merge import HistoryRecord
from broker.server.ledger.rows import MemberRow


def has_trusted_key(ledger: Ledger, member: MemberRow) -> bool:
    """Return whether the member may have the key of a CA that the mesh still trusts."""
    has_key = member.role != "member" or (member.nominated and bool(member.holder_key))
    if not has_key and not ledger.has_received_ca_key(member.member_id):
        return False
    mesh = ledger.mesh()
    rollover = ledger.rollover()
    assert mesh is not None
    oldest_pin = mesh.pin if rollover is None else rollover.retiring_pin
    return could_fetch(ledger, member, oldest_pin)


def could_fetch(ledger: Ledger, holder: MemberRow, pin: str) -> bool:
    """Return whether the CA `pin` existed while a primary still gave keys to this key holder."""
    end = find_end(ledger, holder)
    rollover = ledger.find_rollover_by_new_root_pin(pin)
    if end is None or rollover is None:
        return True
    start = ledger.get_history_record(rollover.sequence)
    if start.logical_time == start.local_logical_time:
        return rollover.sequence < end.local_logical_time.sequence
    # The other side of a partition created this CA, and may not have known of the removal.
    terms = ledger.list_promotion_timestamps()
    return not merge.was_in_journal_when_written(start.logical_time, end.logical_time, terms)


def find_end(ledger: Ledger, holder: MemberRow) -> HistoryRecord | None:
    """Return the record that ended a key holder's access to new keys, or None if it has access."""
    if holder.role == "member" and not holder.nominated:
        return ledger.find_last_role_change(holder.member_id)
    return ledger.find_member_revocation(holder.member_id)


def list_revoked(ledger: Ledger, *, by: str = "") -> list[MemberRow]:
    """Return the revoked members that may have a trusted key, latest first."""
    revoked = ledger.list_revoked_with_role()
    members = (ledger.member(member_id) for member_id, actor in revoked if by in {"", actor})
    return [member for member in members if member and has_trusted_key(ledger, member)]

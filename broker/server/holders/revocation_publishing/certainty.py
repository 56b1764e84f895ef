"""Decide whether a key holder can be sure that it knows every revocation.

OCSP says `good`, and `ssh export` on the primary omits its warning, only if it can.
"""

from collections.abc import Collection

from broker.common.units import Millis
from broker.server.cluster.failover import member_queries
from broker.server.engine.core.caller import Moment
from broker.server.engine.node.clock import is_clock_too_skewed_to_issue
from broker.server.engine.peers.presence import compute_heartbeat_timeout_s
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.server.rules.failover_election.attendance import HostAbsenceTracker
from broker.wire.revocation.ocsp import OCSPRefusal


def find_doubt(publishing: PublishingState, caller: Moment) -> OCSPRefusal:
    """Return why this node may be unaware of a revocation, or "" if it knows them all."""
    node = publishing.node
    election = publishing.node.election
    if node.hold_reason():
        return "recovering"
    if election is None or not node.is_active_primary:
        return "not-primary"
    # Stop well before a standby that has lost contact with this node can take over.
    # With a shared ledger, the lease rules out a second primary.
    is_cut_off = (
        not publishing.ledger.is_shared
        and election.contacts.silent_ms(caller.now_ms) > publishing.settings.failover.grace.ms // 2
        and bool(node.get_other_key_holder_endpoints())
        and not election.are_rivals_known_down(node.get_election_inputs())
    )
    if is_cut_off or election.restriction(node.get_election_inputs(), caller.now_ms) != "full":
        return "isolated"
    if _may_members_know_more(publishing, caller.now_ms):
        return "recovering"
    return "clock" if is_clock_too_skewed_to_issue(node, caller.now) else ""


def is_only_missing_contact(publishing: PublishingState, now_ms: Millis) -> bool:
    """Return whether this is a working primary that is not recovering any revocations.

    Its only possible doubt is then that a key holder that it cannot reach has taken over.
    """
    node = publishing.node
    if node.election is None or not node.is_active_primary or node.hold_reason():
        return False
    if node.election.write_blocker(node.get_election_inputs(), now_ms):
        return False
    key_holders = node.get_other_key_holder_endpoints()
    return not _may_members_know_more(publishing, now_ms, excused=key_holders)


def _may_members_know_more(
    publishing: PublishingState, now_ms: Millis, excused: Collection[str] = ()
) -> bool:
    """Return whether a member may yet prove a revocation that a restore or a rollback has lost.

    A rollback looks like any other start until a member's heartbeat reveals it. The
    heartbeats of the `excused` hosts are not awaited, nor those of hosts known to be off.
    """
    node = publishing.node
    failover = publishing.failover
    started_ms = publishing.core.started_ms
    if list_members_silent_since_restore(publishing) or member_queries.has_pending_fetches(
        failover
    ):
        return True
    if _is_merge_awaited(publishing, now_ms):
        return True
    if now_ms - started_ms > compute_heartbeat_timeout_s(node) * 1000:
        return False
    assert node.election is not None
    return not all(
        node.election.contacts.has_contact_since(host, started_ms)
        or _is_known_off(node.election.attendance, host)
        for member_id, host in publishing.ledger.list_active_member_ids_and_hosts()
        if host != node.host and host not in excused and member_id not in node.presence.timer_ids
    )


def _is_merge_awaited(publishing: PublishingState, now_ms: Millis) -> bool:
    """Return whether, just after a start, a key holder has entries that this journal lacks.

    A rolled-back primary starts a new term before it gets them back. The wait is bounded, because
    that key holder may never deliver them.
    """
    ledger = publishing.ledger
    wait_ms = (
        compute_heartbeat_timeout_s(publishing.node) * 1000 + publishing.settings.failover.grace.ms
    )
    if ledger.is_shared or now_ms - publishing.core.started_ms > wait_ms:
        return False
    return not all(
        ledger.has_journal_entry_including_merged(report.sequence, report.hash)
        for report in publishing.failover.role_reports.values()
        if report.sequence
    )


def _is_known_off(attendance: HostAbsenceTracker, host: str) -> bool:
    """The age of a heartbeat is no evidence, because after a rollback all of them are old."""
    return host in attendance.stopped or attendance.sole_peer not in {"", host}


def list_members_silent_since_restore(publishing: PublishingState) -> list[str]:
    restored = publishing.failover.restored
    return list(filter(publishing.ledger.member_by_host, restored.mark.silent if restored else ()))

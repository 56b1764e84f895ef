"""One-time alerts for new hosts, new ACME accounts, taken names and merge conflicts.

Every new ACME account of a guest raises an alert, because its EAB key is stored in a file that
others may have read. Accounts that an operator approved explicitly are exempt.
"""

from functools import partial

from broker.common.display.formatting import short_id
from broker.common.units import UnixSeconds
from broker.server.cluster.replication.reviews import describe_merge_conflict_review
from broker.server.engine.core.batch import Batch
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.local.notifications import AlertRow
from broker.server.monitoring.notifications import outbox
from broker.server.monitoring.notifications.logic.alerts import (
    ALERTS_PER_EVENT_MAX,
    DETAIL_LENGTH_MAX,
    Alert,
    sanitize_line,
)
from broker.server.monitoring.notifications.state import NotificationState
from broker.wire.journal.facts import ACMEAccountBoundToGuest, InviteUsed, NameTaken
from broker.wire.journal.records.failover import (
    GAP_RULE,
    LOST_LIST_RULE,
    RECOVERY_RULES,
    RESTORED_SERVICE_RULE,
    THEFT_RULES,
)
from broker.wire.monitoring.notifications import NoticeEvent

ACCOUNT_EVENT: NoticeEvent = "guest.registered"
ACCOUNT_ALERTS_MAX = 1_024
"""Limit on stored new-account alerts. Beyond it, the operator already knows of the flood."""


def record_new_acme_account_alert(
    notifications: NotificationState, batch: Batch, fact: ACMEAccountBoundToGuest, now: UnixSeconds
) -> bool:
    """Record an alert for an account created with a guest's EAB key; return whether one applies."""
    guest = notifications.ledger.get_guest(fact.guest_id) if fact.guest_id else None
    if (
        guest is None
        or fact.approval_id
        or not outbox.is_event_enabled(notifications, ACCOUNT_EVENT)
    ):
        return False
    if notifications.ledger.count_alerts(ACCOUNT_EVENT) < ACCOUNT_ALERTS_MAX:
        detail = sanitize_line(f"from {fact.source}: {fact.client}", DETAIL_LENGTH_MAX)
        alert = Alert(ACCOUNT_EVENT, fact.account_id, guest.label, now, detail=detail)
        batch.run_unreplicated_ledger_write(
            partial(Ledger.save_alert, alert=AlertRow(*alert.database_column_values))
        )
    return True


JOIN_EVENT: NoticeEvent = "member.joined"


def record_join_alert(
    notifications: NotificationState, batch: Batch, fact: InviteUsed, now: UnixSeconds
) -> bool:
    """Record an alert for a host that joined with a reusable invite; return whether one applies."""
    ledger = notifications.ledger
    invite = ledger.find_reusable_invite_of_member(fact.member_id)
    member = ledger.member(fact.member_id)
    if invite is None or member is None or not outbox.is_event_enabled(notifications, JOIN_EVENT):
        return False
    if ledger.count_alerts(JOIN_EVENT) < ALERTS_PER_EVENT_MAX:
        addresses = ", ".join(member.endpoint.addresses)
        text = f"invite {short_id(invite.invite_id)} for {invite.pattern}, at {addresses}"
        detail = sanitize_line(text, DETAIL_LENGTH_MAX)
        alert = Alert(JOIN_EVENT, fact.invite_id, member.host, now, detail=detail)
        batch.run_unreplicated_ledger_write(
            partial(Ledger.save_alert, alert=AlertRow(*alert.database_column_values))
        )
    return True


NAME_EVENT: NoticeEvent = "name.taken"


def record_taken_name_alert(
    notifications: NotificationState, batch: Batch, fact: NameTaken, now: UnixSeconds
) -> bool:
    """Record an alert for a name that a host took without approval; return whether one applies."""
    if not outbox.is_event_enabled(notifications, NAME_EVENT):
        return False
    if notifications.ledger.count_alerts(NAME_EVENT) < ALERTS_PER_EVENT_MAX:
        detail = sanitize_line(f"{fact.name} for its service {fact.label}", DETAIL_LENGTH_MAX)
        alert = Alert(NAME_EVENT, fact.name, fact.host, now, detail=detail)
        batch.run_unreplicated_ledger_write(
            partial(Ledger.save_alert, alert=AlertRow(*alert.database_column_values))
        )
    return True


LOCAL_REVIEWED_TO = "notices.reviewed_to"
PAGE_SIZE = 64


def record_merge_conflict_alerts(
    notifications: NotificationState, batch: Batch, now: UnixSeconds
) -> None:
    """Record an alert for each merge conflict or data loss newly listed for operator review.

    Only reviews from the current election term count.
    """
    ledger = notifications.ledger
    if not ledger.count_open_reviews():
        return
    term, _, sequence = (ledger.get_local_value(LOCAL_REVIEWED_TO) or b"").decode().partition(" ")
    after = int(sequence) if sequence and int(term) == ledger.term else 0
    rows = ledger.reviews(PAGE_SIZE, term=ledger.term, after=after)
    if not rows:
        return
    for row in rows:
        if row.rule in {GAP_RULE, LOST_LIST_RULE, RESTORED_SERVICE_RULE, *THEFT_RULES}:
            continue  # one status problem covers all of these
        event: NoticeEvent = (
            "revocation.recovered" if row.rule in RECOVERY_RULES else "merge.review"
        )
        if not outbox.is_event_enabled(notifications, event):
            continue
        review = describe_merge_conflict_review(ledger, row)
        losing_host = review.lost_side.host if review.lost_side and event == "merge.review" else ""
        detail = sanitize_line(
            review.said or f"kept {review.kept}; lost {review.lost}", DETAIL_LENGTH_MAX
        )
        alert = Alert(event, row.review_id, losing_host or row.subject, now, detail=detail)
        batch.run_unreplicated_ledger_write(
            partial(Ledger.save_alert, alert=AlertRow(*alert.database_column_values))
        )
    batch.set_node_local_value(LOCAL_REVIEWED_TO, f"{ledger.term} {rows[-1].sequence}".encode())

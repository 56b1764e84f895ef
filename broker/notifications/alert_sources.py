"""Alerts for new hosts and ACME accounts, expiring CA and guest certificates, and merge conflicts.

Every new ACME account of a guest raises an alert, because its EAB key is stored in a file that
others may have read. Accounts that an operator approved explicitly are exempt.
"""

from functools import partial

from broker.authority import ca_expiry
from broker.core.batch import Batch
from broker.display.formatting import short_id
from broker.guests.expiry import find_overdue_guests
from broker.ledger.ledger import Ledger
from broker.ledger.notifications import AlertRow
from broker.notifications import outbox
from broker.notifications.logic.alerts import (
    ALERTS_PER_EVENT_MAX,
    DETAIL_LENGTH_MAX,
    Alert,
    sanitize_line,
)
from broker.notifications.state import NotificationState
from broker.replication.reviews import describe_merge_conflict_review
from broker.ssh.health import find_expiring_user_certificates, format_renewal_command
from broker.units import UnixSeconds
from broker.wire.facts import ACMEAccountBoundToGuest, InviteUsed
from broker.wire.facts_failover import RECOVERY_RULES
from broker.wire.notifications import NoticeEvent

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
    invite, member = (
        ledger.find_reusable_invite_of_member(fact.member_id),
        ledger.member(fact.member_id),
    )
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


CA_SUBJECT, EXTERNAL_ROOT_SUBJECT = "ca", "root from outside"


def update_ca_expiry_alerts(
    notifications: NotificationState, batch: Batch, now: UnixSeconds
) -> None:
    """Raise, escalate or clear the expiry alerts for the CA and the external root."""
    authority = notifications.renewal.authority
    _update_expiry_alert(
        notifications,
        batch,
        CA_SUBJECT,
        "ca.expiring",
        now,
        ca_expiry.build_issuing_ca_warning(authority, now),
    )
    _update_expiry_alert(
        notifications,
        batch,
        EXTERNAL_ROOT_SUBJECT,
        "root.expiring",
        now,
        ca_expiry.build_cross_signature_warning(authority, now),
    )


def _update_expiry_alert(
    notifications: NotificationState,
    batch: Batch,
    about: str,
    event: NoticeEvent,
    now: UnixSeconds,
    expiry: ca_expiry.CAExpiryWarning | None,
) -> None:
    stored = next(iter(notifications.ledger.list_alerts_by_subject_ids([about])), None)
    if expiry is None:
        if stored is not None:
            batch.run_unreplicated_ledger_write(partial(Ledger.delete_alert, alert=stored))
        return
    mark = str(expiry.not_after)
    if stored is not None and stored.mark == mark and stored.step >= expiry.step:
        return
    alert = Alert(event, about, notifications.node.host, now, expiry.step, mark, expiry.command)
    batch.run_unreplicated_ledger_write(
        partial(Ledger.save_alert, alert=AlertRow(*alert.database_column_values))
    )


EXPIRY_EVENT: NoticeEvent = "guest.expiring"


def update_guest_expiry(notifications: NotificationState, batch: Batch, now: UnixSeconds) -> None:
    """Raise or escalate guest expiry alerts. A different certificate starts a new alert."""
    expiring = find_overdue_guests(notifications.node, now)
    if not expiring:
        return
    stored = {
        row.about: row
        for row in notifications.ledger.list_alerts_by_subject_ids(g.guest_id for g in expiring)
    }
    for guest in expiring:
        previous, mark = stored.get(guest.guest_id), str(guest.not_after)
        if previous is None or previous.mark != mark or previous.step < guest.step:
            fields = (guest.guest_id, guest.label, now, guest.step, mark, guest.command)
            row = AlertRow(*Alert(EXPIRY_EVENT, *fields).database_column_values)
            batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=row))


def is_guest_expiry_alert_resolved(
    notifications: NotificationState, guest_id: str, now: UnixSeconds
) -> bool:
    """Return whether the guest no longer has a certificate that is about to expire."""
    return all(guest.guest_id != guest_id for guest in find_overdue_guests(notifications.node, now))


def update_ssh_expiry_alerts(
    notifications: NotificationState, batch: Batch, now: UnixSeconds
) -> None:
    """Raise one alert for each SSH user certificate that expires soon."""
    for row in find_expiring_user_certificates(notifications.node, now):
        if not notifications.ledger.list_alerts_by_subject_ids([row.serial]):
            fields = (
                row.serial,
                row.holder,
                now,
                1,
                str(row.not_after),
                format_renewal_command(row),
            )
            alert = AlertRow(*Alert("ssh.expiring", *fields).database_column_values)
            batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=alert))


LOCAL_REVIEWED_TO = "notices.reviewed_to"
PAGE_SIZE = 64


def record_merge_conflict_alerts(
    notifications: NotificationState, batch: Batch, now: UnixSeconds
) -> None:
    """Record an alert for each merge conflict or data loss newly listed for operator review.

    Only reviews from the current election term count.
    """
    ledger = notifications.ledger
    if not ledger.count_open_conflict_reviews():
        return
    term, _, sequence = (ledger.get_local_value(LOCAL_REVIEWED_TO) or b"").decode().partition(" ")
    after = int(sequence) if sequence and int(term) == ledger.term else 0
    rows = ledger.reviews(PAGE_SIZE, term=ledger.term, after=after)
    if not rows:
        return
    for row in rows:
        event: NoticeEvent = (
            "revocation.recovered" if row.rule in RECOVERY_RULES else "merge.review"
        )
        if not outbox.is_event_enabled(notifications, event):
            continue
        review = describe_merge_conflict_review(ledger, row)
        losing_host = review.lost_side.host if review.lost_side is not None else ""
        detail = sanitize_line(
            review.said or f"kept {review.kept}; lost {review.lost}", DETAIL_LENGTH_MAX
        )
        alert = Alert(event, row.review_id, losing_host or row.subject, now, detail=detail)
        batch.run_unreplicated_ledger_write(
            partial(Ledger.save_alert, alert=AlertRow(*alert.database_column_values))
        )
    batch.set_node_local_value(LOCAL_REVIEWED_TO, f"{ledger.term} {rows[-1].sequence}".encode())

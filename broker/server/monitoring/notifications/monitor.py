"""Follow the journal for one-time alerts, such as a takeover, and on a standby the primary's.

These report events. Alerts about lasting problems come from the health verdict.
"""

from broker.common.clock import boottime_ms
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.peers import former_primaries
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.local.notifications import AlertRow
from broker.server.monitoring.notifications import alert_sources, deduplication, outbox
from broker.server.monitoring.notifications.logic import alerts
from broker.server.monitoring.notifications.state import AlertScanAndRetryState, NotificationState
from broker.wire.codec import decode_journal_record
from broker.wire.journal import facts
from broker.wire.journal.records.failover import TWIN_CAUSE

LOCAL_READ_TO = "notices.read_to"
SCAN_ROWS_MAX = 500
"""Journal rows read per scan. Most are read without their payload."""
NEW_TERM_RESCAN_ROWS = 10_000
"""Journal rows that a new primary rescans, in case its predecessor crashed before notifying."""
SCAN_GAP_MS = 10_000
"""A longer gap between scans means that the broker just started or the machine was suspended."""


def scan_for_alerts(notifications: NotificationState, batch: Batch, now: UnixSeconds) -> None:
    """Run one bounded scan and update the stored alerts.

    If the scan wrote anything, there may be more to find and the caller should scan again
    immediately.
    """
    if notifications.node.membership is None:
        return
    _record_alert_scan_start_after_gap(notifications.cursor, boottime_ms())
    if not notifications.node.is_active_primary:
        notifications.cursor.read_to = None
        _drop_unsent_alerts_of_other_members(
            batch, notifications.ledger, notifications.node.membership.member_id
        )
        known = deduplication.list_alerts_sent_by_primary(notifications)
        if known is not None:
            notifications.cursor.primary_report_ms = boottime_ms()
            deduplication.copy_sent_alerts_from_primary(notifications, batch, known, now)
        return
    _scan_new_journal_rows_for_alerts(notifications, batch, now)
    alert_sources.record_merge_conflict_alerts(notifications, batch, now)


def _record_alert_scan_start_after_gap(cursor: AlertScanAndRetryState, now_ms: Millis) -> None:
    """Record when uninterrupted alert scanning began, after a broker start or a suspend."""
    if now_ms - cursor.scanned_ms > SCAN_GAP_MS:
        cursor.awake_ms = now_ms
    cursor.scanned_ms = now_ms


def _drop_unsent_alerts_of_other_members(batch: Batch, ledger: Ledger, own_member_id: str) -> None:
    """Drop unsent alerts about other members once this node is no longer the primary.

    The next primary detects those alerts again.
    """
    if ledger.count_unsent_alerts_not_about_this_node(own_member_id):
        batch.run_unreplicated_ledger_write(
            lambda ledger: ledger.delete_unsent_alerts_not_about_this_node(own_member_id)
        )
        # If the handover fails, this node stays primary in the same term and must rescan.
        batch.set_node_local_value(LOCAL_READ_TO, b"")


def _scan_new_journal_rows_for_alerts(
    notifications: NotificationState, batch: Batch, now: UnixSeconds
) -> None:
    cursor = notifications.cursor
    ledger = notifications.ledger
    start = cursor.read_to if cursor.read_to is not None else _get_alert_scan_start_sequence(ledger)
    rows = ledger.list_journal_rows_for_alert_scan(start, SCAN_ROWS_MAX)
    reached = start
    recorded = False
    for sequence, term, payload in rows:
        reached = sequence
        row = decode_journal_record(payload) if payload is not None else None
        if row is not None and term == ledger.term:
            # The term check skips rows of earlier terms that were merged after a partition.
            recorded |= _record_alert_for_journal_event(notifications, batch, row, sequence, now)
    if recorded or len(rows) == SCAN_ROWS_MAX:
        text = f"{ledger.term} {reached}".encode()
        batch.set_node_local_value(LOCAL_READ_TO, text)
    previous = cursor.read_to
    # The scan includes this batch's rows, whose sequence numbers are reused after a rollback.
    batch.on_rollback.append(lambda: setattr(cursor, "read_to", previous))
    cursor.read_to = reached


def _get_alert_scan_start_sequence(ledger: Ledger) -> int:
    """Return the journal position at which the alert scan starts.

    This is the position saved in this election term, or the initial position for a new term.
    Rescanning a row is harmless, because a stored alert is not notified again.
    """
    head = ledger.head.sequence
    term, _, reached = (ledger.get_local_value(LOCAL_READ_TO) or b"").decode().partition(" ")
    if reached and int(term) == ledger.term:
        return min(int(reached), head)
    return max(0, head - NEW_TERM_RESCAN_ROWS)


def _record_alert_for_journal_event(
    notifications: NotificationState,
    batch: Batch,
    fact: facts.AnyFact,
    sequence: int,
    now: UnixSeconds,
) -> bool:
    """Record a one-time alert for a journal record.

    Return whether scanning the record again would duplicate the alert.
    """
    if isinstance(fact, facts.ACMEAccountBoundToGuest):
        return alert_sources.record_new_acme_account_alert(notifications, batch, fact, now)
    if isinstance(fact, facts.InviteUsed):
        return alert_sources.record_join_alert(notifications, batch, fact, now)
    if isinstance(fact, facts.NameTaken):
        return alert_sources.record_taken_name_alert(notifications, batch, fact, now)
    return isinstance(fact, facts.FailoverPromoted) and _record_promotion_alert(
        notifications, batch, fact, sequence, now
    )


def _record_promotion_alert(
    notifications: NotificationState,
    batch: Batch,
    fact: facts.FailoverPromoted,
    sequence: int,
    now: UnixSeconds,
) -> bool:
    if fact.host != notifications.node.host or not outbox.is_event_enabled(
        notifications, "failover.promoted"
    ):
        return False
    if fact.cause == TWIN_CAUSE:
        return False  # the primary has not changed, and `member.doubled` reports the copy
    # The promotion is the first row of its term, so the previous primary wrote the row before it.
    last_row = notifications.ledger.get_row_at_sequence(sequence - 1)
    previous = last_row.node if last_row is not None else ""
    detail: Wording = alerts.describe_promotion_to_primary(
        previous, fact.host, fact.cause, fact.evidence
    )
    standbys = {*notifications.node.get_other_key_holder_endpoints()}
    if fact.cause == "silence" and standbys <= {previous}:
        detail += f" No standby is available until {previous} is back."
    is_forced = former_primaries.is_forced(fact) and not notifications.ledger.is_shared
    if is_forced:
        detail = f"An operator made {fact.host} the primary. {previous} did not hand over."
    if any(gap.sequence > sequence for gap in notifications.ledger.list_open_gaps()):
        detail += Sentence(
            t" The last changes may be missing: see {Command('certmesh review list')}."
        )
    if fact.caretaker:
        detail += f" {fact.host} is a caretaker: it renews, but refuses enrollment."
    is_planned = fact.cause in alerts.PLANNED_CAUSES and not is_forced
    step = alerts.PLANNED_PROMOTION_STEP if is_planned else alerts.UNPLANNED_PROMOTION_STEP
    about = f"term-{notifications.ledger.term}"
    _save_alert(
        batch, alerts.Alert("failover.promoted", about, fact.host, now, step, detail=str(detail))
    )
    return True


def _save_alert(batch: Batch, alert: alerts.Alert) -> None:
    row = AlertRow(*alert.database_column_values)
    batch.run_unreplicated_ledger_write(lambda ledger: ledger.save_alert(row))

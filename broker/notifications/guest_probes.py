"""Alerts for guests (devices that run no node) whose TLS port serves the wrong certificate.

Only a target that has just answered raises one, because devices sleep. An alert ends when the
ledger shows no problem, so a new primary neither repeats nor loses it.
"""

from functools import partial

from broker.core.batch import Batch
from broker.guests import served
from broker.guests.state import GuestState
from broker.ledger.ledger import Ledger
from broker.ledger.notifications import AlertRow
from broker.notifications import outbox
from broker.notifications.logic import alerts
from broker.notifications.state import NotificationState
from broker.units import UnixSeconds
from broker.wire.guests import PROBE_PROBLEMS
from broker.wire.notifications import NoticeEvent

EVENT: NoticeEvent = "served.mismatch"
RECOVERED: NoticeEvent = "renewal.recovered"
FOREIGN_CHECKS_MIN = 2


def raise_guest_probe_alerts(guests: GuestState, batch: Batch, now: UnixSeconds) -> None:
    """Raise or escalate wrong-certificate alerts for devices probed since the last call.

    Only the probe targets that answered are considered.
    """
    ledger = guests.ledger
    answered, guests.probes.answered = guests.probes.answered, set()
    for guest_id, target in sorted(answered):
        guest, check = ledger.get_guest(guest_id), guests.probes.checks.get((guest_id, target))
        row = next((r for r in ledger.list_probes_of_guest(guest_id) if r.target == target), None)
        if guest is None or check is None or row is None:
            continue
        state = served.get_probe_state_if_alert_is_due(
            ledger, guest_id, row, check.checked_at or now
        )
        if not state or (state == "foreign" and check.foreign_count < FOREIGN_CHECKS_MIN):
            continue
        about, step = alerts.GUEST_SUBJECT_PREFIX + guest_id, 1 if state == "stale" else 2
        stored = [
            alert for alert in ledger.list_alerts_by_subject_ids([about]) if alert.event == EVENT
        ]
        if all(alert.step < step for alert in stored):
            detail = alerts.sanitize_line(
                f"{target} serves {PROBE_PROBLEMS[state]}", alerts.DETAIL_LENGTH_MAX
            )
            alert = AlertRow(EVENT, about, guest.label, now, step, "", detail, told=False)
            batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=alert))


def clear_resolved_alert(
    notifications: NotificationState, batch: Batch, alert: AlertRow, now: UnixSeconds
) -> None:
    """Clear a device's wrong-certificate alert once no probe shows a problem.

    If the device was fixed, also notify the operator of the recovery.
    """
    ledger, guest_id = notifications.ledger, alert.about.removeprefix(alerts.GUEST_SUBJECT_PREFIX)
    guest = ledger.get_guest(guest_id)
    rows = ledger.list_probes_of_guest(guest_id) if guest is not None and guest.is_active else []
    states = {
        served.get_last_observed_certificate_state(ledger, guest_id, row, now)
        for row in rows
        if row.was_own
    }
    if alert.event != EVENT or not states.isdisjoint(PROBE_PROBLEMS):
        return
    batch.run_unreplicated_ledger_write(partial(Ledger.delete_alert, alert=alert))
    if states and alert.told and outbox.is_event_enabled(notifications, RECOVERED):
        detail = "it serves its current certificate"
        recovery = AlertRow(RECOVERED, alert.about, alert.host, now, 0, "", detail, told=False)
        batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=recovery))

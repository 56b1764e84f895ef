"""Share already-notified alerts with the standbys, so that a failover does not repeat them.

The primary includes the list in every probe reply. A standby mirrors the list and raises no alerts
of its own while the primary responds, because the primary monitors every member. The next primary
therefore neither repeats a notification nor misses the recovery, unless it was sent after the last
probe.
"""

from functools import partial
from typing import get_args

from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.local.notifications import AlertRow
from broker.server.monitoring.health.finding import SERVICE_PREFIX, Notice, parse_service_subject
from broker.server.monitoring.health.recovery import OF_CERTIFICATES
from broker.server.monitoring.notifications.logic.alerts import OWN_PROBLEM_PREFIX
from broker.server.monitoring.notifications.state import NotificationState
from broker.wire.monitoring.notifications import SHARED_ALERTS_MAX, NoticeEvent, NotifiedAlert

EVENTS: tuple[NoticeEvent, ...] = get_args(NoticeEvent)


def is_tracked_here(
    notifications: NotificationState, now_ms: Millis, alert: Notice | AlertRow
) -> bool:
    """Return whether this node raises and resolves an alert."""
    node = notifications.node
    if node.is_active_primary or alert.event == "failover.blocked":
        return True
    return (
        alert.event in OF_CERTIFICATES
        and node.membership is not None
        and node.membership.member_id == parse_service_subject(alert.about)[0]
        and node.own_certificate.known
        # A returning primary first has to learn whether it has been replaced.
        and (node.role != "primary" or bool(node.hold_reason()))
        and _is_delegated(notifications, now_ms) is not None
    )


def is_sent_by_primary(
    notifications: NotificationState, now_ms: Millis, alert: Notice | AlertRow
) -> bool:
    """Return whether the primary sends this member's alert to the same targets."""
    node = notifications.node
    primary = notifications.node.get_remote_primary_endpoint()
    if not _is_delegated(notifications, now_ms):
        return False
    if alert.about.startswith(SERVICE_PREFIX):  # an older primary knows nothing of services
        return primary is not None and primary.host in node.deployments.held_by
    return alert.event != "renewal.failed"  # only the member may see its renewal errors


def list_alerts_sent_by_this_node(
    notifications: NotificationState,
) -> tuple[NotifiedAlert, ...] | None:
    """Return the unresolved alerts that this primary has already sent to operators.

    Return None if this node sends no notifications.
    """
    if (
        not notifications.node.is_active_primary
        or not notifications.settings.notify.configured_target_names
    ):
        return None
    rows = notifications.ledger.list_sent_alerts(SHARED_ALERTS_MAX)
    return tuple(NotifiedAlert(r.event, r.about, r.host, r.step, r.mark) for r in rows)


def list_alerts_sent_by_primary(
    notifications: NotificationState,
) -> tuple[NotifiedAlert, ...] | None:
    """Return the already-sent alerts listed in the primary's latest probe reply, or None."""
    leader = notifications.node.get_remote_primary_endpoint()
    if leader is None or notifications.node.role != "standby":
        return None
    for probe in notifications.node.mesh_view.probe_results:
        if probe.host == leader.host and probe.claim is not None and probe.claim.serving:
            return probe.known
    return None


def _is_delegated(notifications: NotificationState, now_ms: Millis) -> bool | None:
    """Return whether the primary sends notifications about this node.

    Returns None while that is still unknown: this node has just started or resumed, or has only
    just lost contact with the primary.
    """
    cursor = notifications.cursor
    report = notifications.node.mesh_view.notify_delegation
    timeout_ms = 2 * notifications.settings.failover.grace.ms
    if (
        notifications.node.role == "member"
        and report is not None
        and now_ms - report.at_ms < timeout_ms
    ):
        return report.primary_notifies
    return None if now_ms - max(cursor.awake_ms, cursor.primary_report_ms) < timeout_ms else False


def copy_sent_alerts_from_primary(
    notifications: NotificationState,
    batch: Batch,
    notified: tuple[NotifiedAlert, ...],
    now: UnixSeconds,
) -> None:
    """Copy the primary's list of already-sent alerts, ignoring unknown event types.

    The list replaces the one stored on this node.
    """
    supported = {event: event for event in EVENTS}
    to_store = {
        (supported[alert.event], alert.about): alert
        for alert in notified
        if alert.event in supported and not alert.about.startswith(OWN_PROBLEM_PREFIX)
    }
    for row in notifications.ledger.list_sent_alerts(2 * SHARED_ALERTS_MAX):
        if row.about.startswith(OWN_PROBLEM_PREFIX):
            continue
        alert = to_store.get((row.event, row.about))
        if alert is not None and (alert.step, alert.mark) == (row.step, row.mark):
            del to_store[row.event, row.about]
        elif alert is None and len(notified) < SHARED_ALERTS_MAX:
            batch.run_unreplicated_ledger_write(partial(Ledger.delete_alert, alert=row))
    for (event, _), alert in to_store.items():
        row = AlertRow(event, alert.about, alert.host, now, alert.step, alert.mark, "", told=True)
        batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=row))

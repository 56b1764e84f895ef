"""Notify when the mesh has no primary, and this key holder's CA key is locked.

A locked node never takes over, and there is no primary to report that, so the node does so itself.
"""

from functools import partial

from broker.core.batch import Batch
from broker.ledger.ledger import Ledger
from broker.ledger.notifications import AlertRow
from broker.notifications import outbox
from broker.notifications.state import NotificationState
from broker.units import Millis, UnixSeconds
from broker.wire.notifications import NoticeEvent

EVENT: NoticeEvent = "failover.blocked"


def update_alert(
    notifications: NotificationState, batch: Batch, now_ms: Millis, now: UnixSeconds
) -> None:
    """Raise the alert once the other standbys have had their turn. Any primary clears it."""
    node, election = notifications.node, notifications.node.election
    if (
        node.membership is None
        or election is None
        or not outbox.is_event_enabled(notifications, EVENT)
    ):
        return
    wait_ms = election.get_max_wait_until_takeover_ms(node.get_election_inputs(), now_ms)
    own_id = node.membership.member_id
    rows = notifications.ledger.list_alerts_by_subject_ids([own_id])
    stored = next((row for row in rows if row.event == EVENT), None)
    if stored is None and wait_ms == 0 and not node.is_ca_unlocked():
        row = AlertRow(EVENT, own_id, node.host, now, 0, "", "", told=False)
        batch.run_unreplicated_ledger_write(partial(Ledger.save_alert, alert=row))
    elif stored is not None and wait_ms is None:
        batch.run_unreplicated_ledger_write(partial(Ledger.delete_alert, alert=stored))

"""On a reporter, send one alert when the CA stops answering, and one when it is back.

Silence counts only while this host can tell that the fault is not its own: it is awake and sends
heartbeats, its certificate is valid, and it is connected with an address that it had when the CA
last answered. Anything else starts the count again, as does a restart.
"""

from functools import partial

import msgspec
from msgspec.structs import replace

from broker.common.duration import format_duration_floor
from broker.common.errors import StorageError
from broker.common.host import link
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.settings.sections import HealthSettings
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Moment
from broker.server.ledger.ledger import Ledger
from broker.server.monitoring.health import unreachable_primary
from broker.server.monitoring.notifications import outbox
from broker.server.monitoring.notifications.logic import alerts
from broker.server.monitoring.notifications.state import NotificationState
from broker.server.monitoring.shared_settings import lent_targets
from broker.wire.events import WorkAvailable
from broker.wire.hosts.roster import HeartbeatAnswer
from broker.wire.ids import Service
from broker.wire.monitoring.notifications import NoticeEvent, Notification
from broker.wire.monitoring.reporters import LENT_PREFIX, AlertTargetLoan, ReporterStatus

LOCAL_KEY = "outage-report"
HEARTBEAT_GAP_MS = 150_000
"""A longer gap between heartbeats means a suspend, or that the heartbeat worker was down."""
LAST_DELIVERY_MS = 120_000
"""How long withdrawn targets are kept for a notification that is still waiting."""
ERROR_LOG_INTERVAL_MS = 600_000
SUBJECT = alerts.format_problem_subject("", "primary", "", is_own=True)
"""The same as in the alert that a host sends to its own targets."""


class SavedOutage(msgspec.Struct, frozen=True):
    """What a reporter remembers across restarts.

    Attributes:
        known: The kinds of targets that it has ever held.
        home: Its addresses when the CA last answered.
        notice_id: The alert about the current outage, if there is one.
        primary: The host that this alert is about.
    """

    known: tuple[str, ...] = ()
    home: tuple[str, ...] = ()
    notice_id: str = ""
    primary: str = ""


def record_heartbeat(notifications: NotificationState, now_ms: Millis) -> ReporterStatus:
    """Note that a heartbeat is about to be sent, and return this host's part of it."""
    watch = notifications.watch
    if watch.silent_since_ms is None or now_ms - watch.asked_ms > HEARTBEAT_GAP_MS:
        watch.silent_since_ms = now_ms
    watch.asked_ms = now_ms
    return ReporterStatus(
        lent_targets.get_digest(notifications.health.sharing),
        _load(notifications).known,
        notifications.settings.health.often_off,
    )


def record_answer(
    notifications: NotificationState, answer: HeartbeatAnswer, at: Moment, *, is_from_primary: bool
) -> None:
    """Note a key holder's answer. `update` acts on it, so that a full disk fails no heartbeat."""
    watch = notifications.watch
    watch.silent_since_ms = None
    watch.has_answer = True
    if is_from_primary and answer.tells is not None:  # only an active primary decides
        watch.offer = answer.target_offer
        watch.is_withdrawn = answer.target_offer is None
    if watch.is_withdrawn and not _load(notifications).notice_id:
        # A host that now runs from a timer may exit before the next `update`.
        _delete_if_withdrawn(notifications, at, is_withdrawn=True)


def update(notifications: NotificationState, batch: Batch, at: Moment) -> None:
    """Follow the primary's last offer, and queue the alert or its recovery if one is due."""
    node = notifications.node
    watch = notifications.watch
    sharing = notifications.health.sharing
    is_rejected = bool(node.get_membership_rejection_reason())
    if watch.offer is not None and watch.offer.targets is not None and not is_rejected:
        _store(notifications, watch.offer, at)
    watch.offer = None
    before = memory = _load(notifications)
    if lent_targets.get(sharing) is None:
        memory = SavedOutage(before.known)
    elif watch.has_answer or is_rejected:
        _announce_recovery(notifications, batch, memory, at)
        kinds = lent_targets.get_settings(sharing).configured_target_names
        memory = SavedOutage(tuple(sorted({*memory.known, *kinds})), node.addresses)
    elif not memory.notice_id and not watch.is_withdrawn:
        memory = _report_if_due(notifications, batch, memory, at)
    if memory != before:
        batch.set_node_local_value(LOCAL_KEY, msgspec.msgpack.encode(memory))
    batch.on_rollback.append(partial(setattr, watch, "has_answer", watch.has_answer))
    watch.has_answer = False
    _delete_if_withdrawn(notifications, at, is_withdrawn=watch.is_withdrawn or is_rejected)
    if notifications.processes.set_reporter(is_reporter=bool(lent_targets.list_names(sharing))):
        batch.publish(WorkAvailable(Service.WATCHDOG), even_on_rollback=True)


def _load(notifications: NotificationState) -> SavedOutage:
    raw = notifications.ledger.get_local_value(LOCAL_KEY)
    return msgspec.msgpack.decode(raw, type=SavedOutage) if raw else SavedOutage()


def _store(notifications: NotificationState, offer: AlertTargetLoan | None, at: Moment) -> None:
    """A failure is retried, because the next heartbeat shows the primary what this host holds."""
    try:
        lent_targets.save(notifications.health.sharing, offer)
    except StorageError as error:
        if notifications.core.error_throttle.allow(LOCAL_KEY, at.now_ms, ERROR_LOG_INTERVAL_MS):
            log(EventName.CONFIG_REJECTED, detail=error.detail, hint=error.hint)


def _delete_if_withdrawn(
    notifications: NotificationState, at: Moment, *, is_withdrawn: bool
) -> None:
    """A rebuilt CA may withdraw the targets in the very answer that shows that it is back."""
    watch = notifications.watch
    if not is_withdrawn or lent_targets.get(notifications.health.sharing) is None:
        watch.delete_at_ms = 0
        return
    watch.delete_at_ms = watch.delete_at_ms or at.now_ms + LAST_DELIVERY_MS
    waiting = (
        name for row in notifications.ledger.list_pending_outbox_entries() for name in row.tries
    )
    if at.now_ms >= watch.delete_at_ms or not any(n.startswith(LENT_PREFIX) for n in waiting):
        _store(notifications, None, at)


def _report_if_due(
    notifications: NotificationState, batch: Batch, memory: SavedOutage, at: Moment
) -> SavedOutage:
    node = notifications.node
    watch = notifications.watch
    primary = node.get_remote_primary_endpoint()
    if watch.silent_since_ms is None or primary is None or not node.mesh_view.is_lost(primary.host):
        return memory
    if not _can_judge(notifications, memory, at):
        watch.silent_since_ms = None
        return memory
    silent_ms = watch.asked_ms - watch.silent_since_ms
    if silent_ms < _get_delay_ms(notifications):
        return memory
    notice = replace(
        _build_notice(notifications, "problem.raised", primary.host, at),
        severity="error",
        summary=f"the CA on {primary.host} has been unreachable for "
        f"{format_duration_floor(silent_ms // 1000)}",
        detail=f"{node.host} gets no answer from it, and there is no standby",
        impact="Nothing is issued, renewed or revoked. Certificates work until they expire.",
        hint=str(unreachable_primary.advise_rebuild(notifications.health, primary.host)),
    )
    _queue(notifications, batch, notice, _list_recipients(notifications))
    return replace(memory, notice_id=notice.notice_id, primary=primary.host)


def _can_judge(notifications: NotificationState, memory: SavedOutage, at: Moment) -> bool:
    node = notifications.node
    own = notifications.node.own_certificate
    if notifications.settings.health.often_off or at.now >= (own.not_after or 0):
        return False
    return any(link.is_connected(address) for address in memory.home if address in node.addresses)


def _get_delay_ms(notifications: NotificationState) -> int:
    """Return the primary's `health.grace`, unless this host has changed its own."""
    settings = notifications.settings
    lent = lent_targets.get(notifications.health.sharing)
    grace_ms = settings.health.grace.ms
    if lent is not None and grace_ms == HealthSettings().grace.ms:
        grace_ms = lent.grace_ms
    return max(grace_ms, 2 * settings.failover.grace.ms)


def _announce_recovery(
    notifications: NotificationState, batch: Batch, memory: SavedOutage, at: Moment
) -> None:
    """Tell the targets that got the alert. The others never do: this host may have been cut off."""
    if not memory.notice_id:
        return
    row = notifications.ledger.get_outbox_entry(memory.notice_id)
    is_sending = notifications.processes.leases.is_item_leased
    untold = {name for name in row.tries if not is_sending(("notify", name))} if row else set()
    if row is not None and row.state == "waiting":
        cancelled = row._replace(state="dropped")
        batch.run_unreplicated_ledger_write(partial(Ledger.update_outbox_entry, entry=cancelled))
    if "problem.resolved" in lent_targets.get_settings(notifications.health.sharing).on:
        notice = replace(
            _build_notice(notifications, "problem.resolved", memory.primary, at),
            summary=f"the CA on {memory.primary} answers again",
        )
        told = [name for name in _list_recipients(notifications) if name not in untold]
        _queue(notifications, batch, notice, told)


def _list_recipients(notifications: NotificationState) -> list[str]:
    """Leave out a target that is also this host's own, and so gets `primary.unreachable`."""
    own = notifications.settings.notify
    covered = own.targets.values() if "problem.raised" in own.on else ()
    duplicates = {(target.url, target.recipients) for target in covered}
    return [
        LENT_PREFIX + kind
        for kind, target in lent_targets.get_settings(notifications.health.sharing).targets.items()
        if (target.url, target.recipients) not in duplicates
    ]


def _build_notice(
    notifications: NotificationState, event: NoticeEvent, primary: str, at: Moment
) -> Notification:
    return outbox.make_notification_builder(notifications, at.now).build_alert_notification(
        outbox.generate_notification_id(notifications),
        alerts.Alert(event, SUBJECT, primary, at.now),
    )


def _queue(
    notifications: NotificationState, batch: Batch, notice: Notification, names: list[str]
) -> None:
    if names:
        outbox.queue_notification(notifications, batch, notice, *names)

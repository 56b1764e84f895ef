"""In-memory state of the alert monitor and the outbox.

All of it is safe to lose: a restart resets scan positions, backoffs and rate limits. Durable state
is in the ledger.
"""

import msgspec

from broker.server.engine.core.state import CoreState
from broker.server.engine.core.subsystem import Subsystem
from broker.server.engine.node.state import NodeState
from broker.server.engine.processes.state import ProcessRegistry
from broker.server.monitoring.health.state import HealthState
from broker.server.monitoring.notifications.logic.delivery import (
    NotificationRateLimitWindow,
    OutboxEntry,
)
from broker.wire.monitoring.notifications import NoticeEvent
from broker.wire.monitoring.problems import HealthProblem
from broker.wire.monitoring.reporters import AlertTargetLoan


class AlertScanAndRetryState(msgspec.Struct):
    """Scan positions, rate limits and retry times. All `_ms` values are on the boot clock.

    Attributes:
        read_to: The last journal row scanned, or None before the first scan of this term.
        retry_at_ms: The next attempt, by notification ID and target.
        paused_until_ms: The end of each failing target's pause.
        awake_ms: When the current run of uninterrupted scans began.
        scanned_ms: When the last scan ran.
        primary_report_ms: When the primary last reported its notified alerts.
        unwritten: Entries that could not be stored; see `monitoring.notifications.storage_alert`.
        fixed_ms: Since when the subject of each stored alert has worked again.
        notice_seen_ms: Since when each notice has been listed, by its event and subject.
        problems: The listed problems, by the subject of their alerts.
        problem_seen_ms: Since when each problem has been listed, by the subject of its alert.
        problem_gone_ms: Since when the problem of each stored alert has not been listed.
    """

    read_to: int | None = None
    recheck_offset: int = 0
    windows: dict[NoticeEvent, NotificationRateLimitWindow] = msgspec.field(default_factory=dict)
    retry_at_ms: dict[tuple[str, str], int] = msgspec.field(default_factory=dict)
    paused_until_ms: dict[str, int] = msgspec.field(default_factory=dict)
    next_prune_ms: int = 0
    awake_ms: int = 0
    scanned_ms: int = 0
    primary_report_ms: int = 0
    unwritten: tuple[OutboxEntry, ...] = ()
    fixed_ms: dict[str, int] = msgspec.field(default_factory=dict)
    notice_seen_ms: dict[tuple[NoticeEvent, str], int] = msgspec.field(default_factory=dict)
    problems: dict[str, HealthProblem] = msgspec.field(default_factory=dict)
    problem_seen_ms: dict[str, int] = msgspec.field(default_factory=dict)
    problem_gone_ms: dict[str, int] = msgspec.field(default_factory=dict)


class OutageWatch(msgspec.Struct):
    """What a member has seen of its heartbeats. See `monitoring.notifications.outage_report`.

    Attributes:
        asked_ms: When it last sent one.
        silent_since_ms: When it sent the first one that counts as unanswered.
        has_answer: Whether an answer has arrived that has not been acted on.
        offer: The primary's offer, until it has been stored.
        is_withdrawn: Whether the primary's last answer had no offer.
        delete_at_ms: When withdrawn targets are deleted at the latest.
    """

    asked_ms: int = 0
    silent_since_ms: int | None = None
    has_answer: bool = False
    offer: AlertTargetLoan | None = None
    is_withdrawn: bool = False
    delete_at_ms: int = 0


class NotificationState(Subsystem):
    """State of the notification subsystem."""

    core: CoreState
    node: NodeState
    processes: ProcessRegistry
    health: HealthState
    cursor: AlertScanAndRetryState = msgspec.field(default_factory=AlertScanAndRetryState)
    watch: OutageWatch = msgspec.field(default_factory=OutageWatch)

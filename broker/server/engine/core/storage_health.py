"""Track whether the ledger is writable, from failed writes and from free space checks.

A full disk still accepts small writes for a while, because SQLite reuses its write-ahead log. A
failure is therefore cleared only when there is free space and a commit has succeeded.
"""

import os
from contextlib import suppress

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.errors import StorageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.state import CoreState, StorageFailure
from broker.wire.events import RosterSyncRequested

LOW_SPACE_BYTES = 4 * 1024 * 1024
"""Below this much free space, test whether the disk still accepts writes."""
OFFLINE_SYNC_INTERVAL_MS = 5_000
LOG_INTERVAL_MS = 600_000
"""Minimum interval between log lines for one failure, which can recur several times a second."""


def record_storage_failure(core: CoreState, failure: StorageError) -> None:
    """Record a failed ledger write.

    The first cause is kept until storage recovers, except that a database server gives the reason
    for a lost connection only when the node connects again.
    """
    now_ms = boottime_ms()
    core.storage_failed_ms = now_ms
    detail = failure.cause or failure.detail
    if core.storage is None:
        core.storage = StorageFailure(now_ms, wall_clock_s(), detail, failure.marked_hint)
    elif core.ledger.is_offline:
        core.storage = StorageFailure(
            core.storage.since_ms, core.storage.at, detail, failure.marked_hint
        )
    count = core.error_throttle.count_occurrences_unless_throttled(
        ("storage", failure.detail), now_ms, LOG_INTERVAL_MS
    )
    if count:
        log(EventName.STORAGE_FAILED, detail=failure.detail, count=count)


def check_disk_full_or_recovered(core: CoreState, now_ms: Millis) -> None:
    """Detect recovery from a storage failure, or a full disk that no request has hit yet."""
    if core.storage is None and not _is_low_on_space(core):
        return
    try:
        core.ledger.require_free_space()
        if core.storage is not None:
            core.ledger.probe_writable(now_ms)
    except StorageError as failure:
        record_storage_failure(core, failure)
        return
    if core.storage is not None:
        log(EventName.STORAGE_RECOVERED, took_s=(now_ms - core.storage.since_ms) // 1000)
        core.storage = None


def request_sync_if_offline(core: CoreState, batch: Batch, now_ms: Millis) -> None:
    """Without its database, a node hears of no new trust bundle, so it has to keep asking."""
    if core.ledger.is_offline and core.error_throttle.allow(
        "offline sync", now_ms, OFFLINE_SYNC_INTERVAL_MS
    ):
        batch.publish(RosterSyncRequested(), even_on_rollback=True)


def _is_low_on_space(core: CoreState) -> bool:
    if core.ledger.is_shared:
        return False  # the data is on the database server
    with suppress(OSError):
        stats = os.statvfs(core.paths.data)
        return stats.f_bavail * stats.f_frsize < LOW_SPACE_BYTES
    return True

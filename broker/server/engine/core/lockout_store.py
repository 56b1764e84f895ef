"""Persist failed authentication attempts across restarts, in node-local storage.

Saves are batched to avoid an fsync per attempt, so a crash loses the last few seconds of failures.
"""

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import UnixSeconds
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.state import CoreState

LOCAL_ATTEMPTS = "attempts"


def load_failed_auth_attempt_counts(core: CoreState) -> None:
    """Load the saved counts of failed authentication attempts.

    If they are unreadable, block all guessable credentials for one lockout window.
    """
    raw = core.ledger.get_local_value(LOCAL_ATTEMPTS)
    if raw is not None and not core.limiter.restore(raw, boottime_ms(), wall_clock_s()):
        wait = core.settings.enrollment.attempts_wait
        log(
            EventName.STORAGE_FAILED,
            detail="the record of failed attempts is corrupt; TOTP codes are blocked for "
            f"{wait.s} s",
        )


def save_failed_auth_attempt_counts(core: CoreState, batch: Batch, now: UnixSeconds) -> None:
    """Save the failure counts if they changed since the last flush."""
    raw = core.limiter.serialize_if_dirty_and_mark_clean(boottime_ms(), now)
    if raw:
        batch.on_rollback.append(core.limiter.mark_dirty)
        batch.set_node_local_value(LOCAL_ATTEMPTS, raw)

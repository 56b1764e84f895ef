"""Tell a hung broker from one that is busy or waiting for the disk. No I/O.

Killing a broker can lock the CA, and a long transaction would only start again. Silence therefore
counts from the first request that went unanswered, and the limit depends on what the broker does.
"""

import msgspec
from msgspec.structs import replace

from broker.common.units import Millis
from workers.watchdog.cpu_activity import ProcessActivity
from workers.watchdog.restart_rules import BOOT, STALL_MS

BUSY_MS = 120_000
"""The limit for a broker that is computing. A new one may be verifying a large ledger."""
BLOCKED_MS = 600_000
"""The limit while it waits for the disk. A kill would take effect only when the disk answers."""
STARTUP_INACTIVE_MS = 30_000
"""The least time that a new broker may show no activity."""
WOULD_LOCK_INACTIVE_MS = 60_000
"""The same for a broker whose restart would leave the CA locked until a person unlocks it."""


class BrokerLiveness(msgspec.Struct, frozen=True):
    """How long the broker process has been silent, and when it was last seen to be active.

    Attributes:
        since_ms: The last reply, or once `is_waiting`, the first request after it.
        is_waiting: Whether a request is unanswered.
        answered: Whether this process has ever replied.
        was_blocked: Whether it has waited for the disk since its last reply.
    """

    pid: int = 0
    since_ms: Millis = BOOT
    checked_ms: Millis = BOOT
    is_waiting: bool = True
    answered: bool = False
    active_ms: Millis = BOOT
    activity: ProcessActivity | None = None
    was_blocked: bool = False

    def observe(
        self,
        pid: int,
        asked_ms: Millis,
        heard_ms: Millis | None,
        now_ms: Millis,
        activity: ProcessActivity | None = None,
    ) -> BrokerLiveness:
        """Return the updated state after one check.

        Args:
            pid: The broker's PID according to supervisord, or 0 if it must not be checked.
            asked_ms: When the watchdog last sent a request.
            heard_ms: When a broker last responded.
            now_ms: The boot clock.
            activity: What the kernel reports about the process, or None if that was not read.
        """
        if pid != self.pid:
            return BrokerLiveness(pid, now_ms, now_ms, active_ms=now_ms, activity=activity)
        if now_ms - self.checked_ms > STALL_MS:
            return replace(self, since_ms=now_ms, checked_ms=now_ms, active_ms=now_ms)
        state = self
        if heard_ms is not None and heard_ms > self.since_ms:
            state = BrokerLiveness(pid, heard_ms, now_ms, is_waiting=False, answered=True)
        if not state.is_waiting and asked_ms > state.since_ms:
            state = replace(state, since_ms=asked_ms, active_ms=asked_ms, is_waiting=True)
        if state.is_active(activity):
            state = replace(state, active_ms=now_ms)
        was_blocked = state.was_blocked or (activity is not None and activity.is_blocked)
        return replace(state, checked_ms=now_ms, activity=activity, was_blocked=was_blocked)

    def is_active(self, activity: ProcessActivity | None) -> bool:
        """Return whether the broker has done something since the previous check."""
        if activity is None or self.activity is None:
            return not self.answered  # without evidence, give a new broker its full time
        if activity.is_blocked or activity.cpu_ticks != self.activity.cpu_ticks:
            return True
        # A new broker may be polling for its database. A running one also wakes for each request.
        return not self.answered and activity.switches != self.activity.switches

    def is_hung(self, now_ms: Millis, dead_after_ms: int, *, would_lock: bool = False) -> bool:
        """Return whether the broker has been unresponsive for too long."""
        if not self.pid or not self.is_waiting:
            return False
        if not self.answered:
            dead_after_ms = max(dead_after_ms, STARTUP_INACTIVE_MS)
        elif would_lock:
            dead_after_ms = max(dead_after_ms, WOULD_LOCK_INACTIVE_MS)
        limit_ms = max(dead_after_ms, BLOCKED_MS if self.was_blocked else BUSY_MS)
        return now_ms - self.active_ms >= dead_after_ms or now_ms - self.since_ms >= limit_ms

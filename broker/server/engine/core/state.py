"""Per-run broker state that all subsystems share, such as deferred replies and background jobs."""

from collections.abc import Callable

import msgspec

from broker.common.runtime.metrics import MetricsRecorder
from broker.common.runtime.throttle import PerKeyIntervalThrottle
from broker.common.sentences import Sentence
from broker.common.units import Millis, UnixSeconds
from broker.server.engine.core.background import BackgroundJobs
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.logic.lockout import FailedAttemptLimiter
from broker.server.engine.core.logic.write_limits import JournalWriteLimiter
from broker.server.engine.core.subsystem import Subsystem
from broker.wire.messages import AnyReply
from broker.wire.monitoring.metrics import Metric

CHANGES_MAX = 1024


class WaitingCaller(msgspec.Struct):
    """A caller whose reply is deferred."""

    caller: Caller
    deadline_ms: int


class StorageFailure(msgspec.Struct, frozen=True):
    """An ongoing ledger write failure: its start (boot time and wall time), cause and hint."""

    since_ms: Millis
    at: UnixSeconds
    detail: str
    marked_hint: Sentence


class CoreState(Subsystem):
    """State of one run of the broker.

    Attributes:
        boot: Persistent count of this broker's starts.
        boot_id: Identifies this run to other processes.
        started_ms: Boot-clock time at which this run started.
        limiter: Failed authentication attempts, by source.
        random_bytes: Returns the given number of random bytes.
        random_fraction: Returns a random float between 0 and 1.
        background: Jobs that are too slow to run in the loop.
        error_throttle: Limits how often the same error is recorded.
        write_limiter: Limits the journal rows that peers can cause.
        waiting: Callers with a deferred reply, by request ID.
        resolved: Deferred replies that are ready to be sent.
        changes: Where the journal ended after each recent change by an operator, by request ID.
        storage_failed_ms: Time of the last failed ledger write.
        storage: Set while ledger writes are failing.
        meter: Counters and histograms for monitoring.
        busy_ms_max: Duration of the longest loop iteration.
    """

    boot: int
    boot_id: str
    started_ms: Millis
    limiter: FailedAttemptLimiter
    random_bytes: Callable[[int], bytes]
    random_fraction: Callable[[], float]
    background: BackgroundJobs = msgspec.field(default_factory=BackgroundJobs)
    error_throttle: PerKeyIntervalThrottle = msgspec.field(default_factory=PerKeyIntervalThrottle)
    write_limiter: JournalWriteLimiter = msgspec.field(default_factory=JournalWriteLimiter)
    waiting: dict[bytes, WaitingCaller] = msgspec.field(default_factory=dict)
    resolved: list[tuple[Caller, AnyReply]] = msgspec.field(default_factory=list)
    changes: dict[bytes, int] = msgspec.field(default_factory=dict)
    storage_failed_ms: Millis | None = None
    storage: StorageFailure | None = None
    meter: MetricsRecorder = msgspec.field(default_factory=MetricsRecorder)
    busy_ms_max: int = 0

    def record_loop_iteration_time(self, duration_ms: int) -> None:
        self.busy_ms_max = max(self.busy_ms_max, duration_ms)
        self.meter.observe_duration_ms(Metric.BROKER_TURN_DURATION_SECONDS, duration_ms)

    def record_change(self, request_id: bytes) -> None:
        """Remember that an operator's request has just appended to the journal."""
        self.changes[request_id] = self.ledger.head.sequence
        if len(self.changes) > CHANGES_MAX:
            del self.changes[next(iter(self.changes))]

    def defer_reply(self, caller: Caller, deadline_ms: int) -> None:
        """Defer the reply to this caller until `resolve_deferred_reply` is called."""
        self.waiting[caller.request_id] = WaitingCaller(caller, deadline_ms)

    def resolve_deferred_reply(self, request_id: bytes, reply: AnyReply) -> None:
        """Send a deferred reply with the current batch.

        Do nothing if the caller is no longer waiting.
        """
        waiting = self.waiting.pop(request_id, None)
        if waiting is not None:
            self.resolved.append((waiting.caller, reply))

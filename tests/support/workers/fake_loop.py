"""A worker loop that records how it is driven."""

from collections.abc import Callable
from dataclasses import dataclass, field

from broker.common.clock import boottime_ms
from broker.wire.base import Event
from broker.wire.events import RosterChanged, WorkAvailable
from broker.wire.ids import Service
from tests.support.polling import FOREVER_MS
from workers.shared.loop import IterationResult, WorkerContext

IterationBody = Callable[[WorkerContext], IterationResult]


@dataclass
class FakeWorkerLoop:
    """A worker loop that runs a given function and records the time of each iteration."""

    body: IterationBody = lambda _: IterationResult()
    service: Service = Service.RENEWAL
    wake_events: tuple[type[Event], ...] = (RosterChanged, WorkAvailable)
    period_ms: int = FOREVER_MS
    iterations: list[int] = field(default_factory=list)

    def run_iteration(self, context: WorkerContext) -> IterationResult:
        self.iterations.append(boottime_ms())
        return self.body(context)

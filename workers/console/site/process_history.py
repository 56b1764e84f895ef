"""Per-minute liveness history of each process over the last hour, for the dashboard."""

import asyncio
from collections import deque
from collections.abc import Mapping

from broker.common.errors import MeshError
from broker.wire.node import ListWorkers, WorkersView
from workers.shared.httpserver.routes import BrokerRequester

MINUTE_S = 60
SAMPLES = 60
INSTANCES_MAX = 200
BROKER = "broker"
UNKNOWN = "unknown"


class ProcessLivenessHistory:
    """Samples process liveness once a minute. Minutes without a sample are `unknown`."""

    def __init__(self) -> None:
        self._samples: dict[str, deque[str]] = {}

    async def run(self, broker: BrokerRequester) -> None:
        """Take a sample every minute until canceled."""
        while True:
            try:
                self.record_sample(await broker.ask(ListWorkers(), WorkersView))
            except MeshError:
                self.record_sample(None)
            await asyncio.sleep(MINUTE_S)

    def record_sample(self, view: WorkersView | None) -> None:
        """Record one sample.

        Without a view, the broker counts as dead and the workers as unknown.
        """
        liveness = {worker.instance: worker.liveness for worker in view.workers} if view else {}
        liveness[BROKER] = "ready" if view else "dead"
        for instance in {*self._samples, *liveness}:
            samples = self._samples.setdefault(instance, deque(maxlen=SAMPLES))
            samples.append(liveness.get(instance, UNKNOWN))
        for stale in [name for name, samples in self._samples.items() if set(samples) == {UNKNOWN}]:
            del self._samples[stale]
        while len(self._samples) > INSTANCES_MAX:
            del self._samples[next(iter(self._samples))]

    def get_samples_by_process(self) -> Mapping[str, tuple[str, ...]]:
        """Return exactly `SAMPLES` samples for each process, oldest first."""
        return {
            name: (*[UNKNOWN] * (SAMPLES - len(samples)), *samples)
            for name, samples in self._samples.items()
        }

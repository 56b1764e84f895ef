"""Run the broker in this process, without sockets, to measure CPU time per request."""

import contextlib
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.runtime.paths import Paths
from broker.common.settings.loading import load_settings
from broker.server.periodic import PeriodicTasks
from broker.wire.base import ErrorReply, Request
from broker.wire.ids import Service
from tests.support.mesh.in_process_broker import InProcessBroker

IN_FLIGHT = 16
WAKING_TICKS = 3
AWAKE_MS = 500

Clock = Callable[[], float]


class TimedBroker:
    """An in-process primary broker for measuring CPU time per request.

    It handles requests in batches of `IN_FLIGHT`, like the real event loop.
    """

    def __init__(self, paths: Paths) -> None:
        settings = load_settings(paths.settings)
        self.subsystems = InProcessBroker.open_ledger_and_build_subsystems(settings, paths)
        mesh = self.subsystems.node.get_mesh_row()
        assert mesh is not None
        self.pin = mesh.pin
        self.in_process_broker = InProcessBroker(
            paths, settings, cast("Any", None), self.subsystems
        )
        self._ticks = PeriodicTasks(self.subsystems)

    def run_periodic_tasks(self) -> None:
        """Run periodic tasks until the broker resumes serving.

        The broker treats a long pause as a system suspend.
        """
        for _ in range(WAKING_TICKS):
            batch = self.in_process_broker.dispatcher.start_request_batch()
            self._ticks.run(batch, boottime_ms(), wall_clock_s())
            self.in_process_broker.dispatcher.finish(batch, [])

    def cpu_time_per_request_us(
        self, service: Service, requests: Sequence[Request], clock: Clock = time.thread_time
    ) -> float:
        """Return the CPU time per request in microseconds, including commits.

        Raises:
            TypeError: A request failed.
        """
        # Register again, because the worker may have timed out while another mesh was measured.
        worker, spent = self.in_process_broker.register_worker(service), 0.0
        woke_ms = -AWAKE_MS
        for start in range(0, len(requests), IN_FLIGHT):
            if boottime_ms() - woke_ms >= AWAKE_MS:
                self.run_periodic_tasks()
                woke_ms = boottime_ms()
            group = requests[start : start + IN_FLIGHT]
            calls = [(worker, request, secrets.token_bytes(16)) for request in group]
            began = clock()
            answers = self.in_process_broker.dispatch_request_batch(calls)
            spent += clock() - began
            faults = [one.reply for one in answers if isinstance(one.reply, ErrorReply)]
            if faults:
                raise TypeError(f"request failed: {faults[0]}")
        return spent * 1e6 / len(requests)


@contextlib.contextmanager
def open_timed_broker(paths: Paths) -> Iterator[TimedBroker]:
    """Open an in-process broker on a home directory that no other broker is using."""
    broker = TimedBroker(paths)
    try:
        yield broker
    finally:
        broker.in_process_broker.ledger.close()

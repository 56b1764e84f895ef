"""Worker context for a process that is connected to both the local broker and the primary's.

Both brokers need heartbeats while the worker waits for members. Otherwise the local broker treats
the process as hung, and the primary's broker reclaims its leases.
"""

from broker.client import BrokerClient
from broker.client.protocol import REQUEST_TIMEOUT_MS, default_heartbeat_deadline_ms
from broker.common.clock import boottime_ms
from broker.common.units import Millis
from broker.wire.base import Reply, Request
from broker.wire.processes.liveness import SILENCE_MS_MAX, WorkerHeartbeat
from workers.shared.loop import WorkerContext


class RemoteWorkerContext:
    """Sends requests to the primary's broker, and waits through the local `WorkerContext`."""

    def __init__(self, ctx: WorkerContext, client: BrokerClient) -> None:
        self._ctx = ctx
        self._client = client
        self._progress = 0
        self._next_heartbeat_ms = Millis(0)

    def ask[R: Reply](self, request: Request, kind: type[R], /) -> R:
        """Send a request to the primary and return its reply.

        The call may be slow, so a heartbeat goes to the local broker first.

        Raises:
            MeshError: The primary returned an error or did not reply.
        """
        self._ctx.send_heartbeat(REQUEST_TIMEOUT_MS)
        return self._client.ask(request, kind)

    def post(self, request: Request, /) -> object:
        """Send a request to the primary and ignore the reply."""
        return self._client.post(request)

    def wait(self, wait_ms: int, /, *descriptors: int) -> object:
        """Wait until a descriptor is readable, a stop is requested, or `wait_ms` has elapsed."""
        deadline_ms = boottime_ms() + wait_ms
        while True:
            self._client.collect()
            if self._client.keep_registered() and boottime_ms() >= self._next_heartbeat_ms:
                self.send_heartbeat(0)
            left_ms = max(0, deadline_ms - boottime_ms())
            readable = self._ctx.wait(min(left_ms, self._client.beat_every_ms), *descriptors)
            if readable or self._ctx.stopping() or boottime_ms() >= deadline_ms:
                return readable

    def stopping(self) -> bool:
        return self._ctx.stopping()

    def send_heartbeat(self, within_ms: int, state: str = "") -> None:
        """Send the primary a worker heartbeat that allows `within_ms` until the next one."""
        every_ms = self._client.beat_every_ms
        self._progress += 1
        self._next_heartbeat_ms = Millis(boottime_ms() + every_ms)
        promised_ms = min(
            max(0, within_ms) + default_heartbeat_deadline_ms(every_ms), SILENCE_MS_MAX
        )
        self._client.beat(
            WorkerHeartbeat(progress=self._progress, within_ms=promised_ms, state=state)
        )

"""Keep the work lease on a join request alive while waiting for the approval decision."""

from broker.common.clock import boottime_ms
from broker.common.errors import LeaseLostError, MeshError
from broker.common.units import Millis
from broker.wire.base import Ack
from broker.wire.processes.work import ExtendLease, Lease
from workers.shared.loop import WorkerContext

EXTEND_TIMEOUT_MS = 1_000


class LeaseRenewer:
    """A `Waiter` that extends the lease each time a third of its TTL has passed."""

    def __init__(self, ctx: WorkerContext, lease: Lease) -> None:
        self._ctx = ctx
        self._lease = lease
        self._interval_ms = max(100, lease.ttl_ms // 3)
        self._due_ms = Millis(boottime_ms() + self._interval_ms)

    def wait(self, ms: int, /, *fds: int) -> None:
        """Wait until a descriptor is readable, the process is asked to stop, or `ms` passes.

        Raises:
            LeaseLostError: The request was reassigned to another worker.
        """
        now = boottime_ms()
        if now >= self._due_ms:
            self._extend_lease()
            self._due_ms = Millis(now + self._interval_ms)
        self._ctx.wait(max(0, min(ms, self._due_ms - now)), *fds)

    def stopping(self) -> bool:
        """Return whether the process was asked to stop."""
        return self._ctx.stopping()

    def _extend_lease(self) -> None:
        # Tolerate a briefly unavailable broker. If the lease expires in the meantime, the next
        # extension or the completion is rejected.
        try:
            request = ExtendLease(lease_id=self._lease.lease_id, ttl_ms=self._lease.ttl_ms)
            self._ctx.ask(request, Ack, timeout_ms=EXTEND_TIMEOUT_MS)
        except LeaseLostError:
            raise
        except MeshError:
            return

"""Extends the lease of the current work item for as long as the work continues.

The broker grants at most ten minutes, and hooks may take longer. Extensions are sent without
waiting for a reply, so that a hook is not blocked by a restarting broker. A lost lease is detected
when the result is submitted.
"""

from broker.common.clock import boottime_ms
from broker.common.units import Millis
from broker.wire.base import Ack
from broker.wire.processes.work import ExtendLease, Lease
from workers.shared.loop import WorkerContext

EXTEND_EVERY_MS = 20_000
"""Short enough that the shortest lease (60 s) survives two lost extensions."""


class LeaseRenewer:
    """Periodically extends the lease that this worker currently holds."""

    def __init__(self, ctx: WorkerContext, every_ms: int = EXTEND_EVERY_MS) -> None:
        self.every_ms = every_ms
        self._ctx = ctx
        self._extension: ExtendLease | None = None
        self._due_ms = Millis(0)

    def start(self, lease: Lease, required_ms: int) -> None:
        """Start renewing a lease, first extending it to `required_ms` if the broker allows.

        Raises:
            LeaseLostError: The lease has expired, and another worker may have the item.
        """
        extension = ExtendLease(lease.lease_id, max(required_ms, lease.ttl_ms))
        if required_ms > lease.ttl_ms:
            self._ctx.ask(extension, Ack)
        self._extension = extension
        self._due_ms = Millis(boottime_ms() + self.every_ms)

    def extend_if_due(self) -> None:
        """Extend the lease if an extension is due. Does not block."""
        now_ms = boottime_ms()
        if self._extension is None or now_ms < self._due_ms:
            return
        self._ctx.client.post(self._extension)
        self._due_ms = Millis(now_ms + self.every_ms)

    def stop(self) -> None:
        """Stop renewing the lease. The caller completes or releases it."""
        self._extension = None

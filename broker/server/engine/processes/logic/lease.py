"""Work leases. Each item is held by at most one worker, under a fencing token.

Lease IDs are the fencing tokens. They increase monotonically, even across restarts, because the
high bits are the broker's boot count. An ID is valid until the lease expires, is completed or
released, or its holder is lost. Any later use of it is rejected.
"""

from collections.abc import Hashable, Iterable

import msgspec
from msgspec.structs import replace

from broker.common.errors import LeaseLostError
from broker.common.units import Millis
from broker.wire.processes.work import WorkItem

BOOT_SHIFT = 40
"""Low bits of a lease ID, enough for a trillion leases per broker run."""


class WorkLease(msgspec.Struct, frozen=True):
    """An active work lease.

    `key` identifies the work item; `holder` is the worker's routing identity.
    """

    lease_id: int
    key: Hashable
    item: WorkItem
    holder: bytes
    granted_ms: Millis
    expires_ms: Millis


class LeaseTable:
    """The active leases of one broker run.

    Args:
        boot: The persistent count of broker starts, which must exceed all earlier values.
    """

    def __init__(self, boot: int) -> None:
        self._next = (boot << BOOT_SHIFT) + 1
        self._grants: dict[int, WorkLease] = {}
        self._held: dict[Hashable, int] = {}
        self._closing: set[int] = set()

    def __len__(self) -> int:
        return len(self._grants)

    @property
    def last_lease_id(self) -> int:
        """The ID of the most recently granted lease."""
        return self._next - 1

    def is_item_leased(self, key: Hashable) -> bool:
        return key in self._held

    def grant_lease(
        self, key: Hashable, item: WorkItem, holder: bytes, *, now_ms: Millis, ttl_ms: int
    ) -> WorkLease:
        """Lease the item to `holder` until `now_ms + ttl_ms`."""
        assert key not in self._held, f"{key!r} is already leased"
        lease = WorkLease(self._next, key, item, holder, now_ms, Millis(now_ms + ttl_ms))
        self._next += 1
        self._grants[lease.lease_id] = lease
        self._held[key] = lease.lease_id
        return lease

    def require_active_lease(self, lease_id: int, holder: bytes, now_ms: Millis) -> WorkLease:
        """Return the lease if `holder` still holds it.

        Raises:
            LeaseLostError: The lease is unknown, expired, closing or held by another worker.
        """
        lease = self._grants.get(lease_id)
        if (
            lease is None
            or lease.holder != holder
            or now_ms >= lease.expires_ms
            or lease_id in self._closing
        ):
            raise LeaseLostError(
                f"lease {lease_id} is no longer valid; another worker may hold the item",
                hint="discard the work and request a new lease",
            )
        return lease

    def extend(self, lease_id: int, holder: bytes, *, now_ms: Millis, ttl_ms: int) -> WorkLease:
        """Set an active lease to expire at `now_ms + ttl_ms`, or raise LeaseLostError."""
        lease = replace(
            self.require_active_lease(lease_id, holder, now_ms), expires_ms=Millis(now_ms + ttl_ms)
        )
        self._grants[lease_id] = lease
        return lease

    def pop_active_lease(self, lease_id: int, holder: bytes, now_ms: Millis) -> WorkLease:
        """Remove and return an active lease, or raise LeaseLostError."""
        lease = self.require_active_lease(lease_id, holder, now_ms)
        self.remove_lease_if_present(lease)
        return lease

    def close(self, lease_id: int, holder: bytes, now_ms: Millis) -> WorkLease:
        """Mark a work lease as closing, so that its ID cannot be used again, and return it.

        The item stays reserved until `remove_lease_if_present` or `restore_lease_after_rollback`.

        Raises:
            LeaseLostError: The lease is no longer valid or is already closed.
        """
        lease = self.require_active_lease(lease_id, holder, now_ms)
        self._closing.add(lease_id)
        return lease

    def restore_lease_after_rollback(self, lease_id: int) -> None:
        """Make a closing work lease active again, after its batch was rolled back."""
        self._closing.discard(lease_id)

    def remove_lease_if_present(self, lease: WorkLease) -> None:
        self._closing.discard(lease.lease_id)
        self._grants.pop(lease.lease_id, None)
        if self._held.get(lease.key) == lease.lease_id:
            del self._held[lease.key]

    def pop_expired(self, now_ms: Millis) -> tuple[WorkLease, ...]:
        return self._drop_leases(
            lease for lease in self._grants.values() if now_ms >= lease.expires_ms
        )

    def pop_leases_held_by(self, holder: bytes) -> tuple[WorkLease, ...]:
        """Remove and return all leases of one worker."""
        return self._drop_leases(lease for lease in self._grants.values() if lease.holder == holder)

    def withdraw_leases_by_item_type(self, kinds: tuple[type, ...]) -> tuple[WorkLease, ...]:
        """Remove and return all leases on items of the given types, invalidating their IDs."""
        return self._drop_leases(
            lease for lease in self._grants.values() if isinstance(lease.item, kinds)
        )

    def _drop_leases(self, leases: Iterable[WorkLease]) -> tuple[WorkLease, ...]:
        dropped = tuple(leases)
        for lease in dropped:
            self.remove_lease_if_present(lease)
        return dropped

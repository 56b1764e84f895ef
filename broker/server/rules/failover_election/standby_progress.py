"""Track what each standby has replicated, and so which journal head the primary may publish.

If the primary published a head that only its own disk has and then lost that disk, no standby could
ever catch up and take over. So while any standby is alive, only a head that is durable on a standby
is published. With no live standby, the primary publishes its own head. The roster decides who
counts as a standby, because a node that was just removed may have been replicating until then.
"""

from collections.abc import Collection

import msgspec

from broker.common.units import Millis


class StandbyProgress(msgspec.Struct, frozen=True):
    """A standby's last durable journal sequence number, when it reported it and when it last grew.

    Having every row counts as growing.
    """

    sequence: int
    heard_ms: Millis
    advanced_ms: Millis


class StandbyProgressTracker:
    """Replication progress of one primary's standbys during one term.

    Args:
        grace_ms: How long a standby still counts as alive after its last report.
        since_ms: When this primary started serving.
        published: The highest sequence number published before this primary took over.
    """

    def __init__(self, grace_ms: int, since_ms: Millis, published: int = 0) -> None:
        self._grace_ms = grace_ms
        self._since_ms = since_ms
        self._published = published
        self._by_host: dict[str, StandbyProgress] = {}

    def record_progress(
        self, host: str, sequence: int, now_ms: Millis, *, caught_up: bool = False
    ) -> None:
        """Record the last sequence number that is durable on `host`."""
        before = self._by_host.get(host)
        advanced_ms = now_ms
        if before is not None and before.sequence == sequence and not caught_up:
            advanced_ms = before.advanced_ms
        self._by_host[host] = StandbyProgress(sequence, now_ms, advanced_ms)

    def is_stalled(self, host: str, local_sequence: int, now_ms: Millis) -> bool:
        """Return whether `host` lacks rows and has stored none for a grace period."""
        follower = self._by_host.get(host)
        return (
            follower is not None
            and follower.sequence < local_sequence
            and now_ms - follower.advanced_ms > self._grace_ms
        )

    def may_catch_up(self, host: str, now_ms: Millis) -> bool:
        """Return whether `host` is replicating, or may still be connecting to a new primary."""
        follower = self._by_host.get(host)
        return now_ms - (follower.advanced_ms if follower else self._since_ms) <= self._grace_ms

    def get_highest_publishable_sequence(
        self, local_sequence: int, now_ms: Millis, standbys: Collection[str], *, expected: bool
    ) -> int:
        """Return the newest journal sequence number that the primary may announce to other nodes.

        While standbys are live, it must be durable on one of them. The result never decreases.

        Args:
            local_sequence: The last row of this node's journal.
            now_ms: Boot-time clock.
            standbys: The current standbys.
            expected: Whether a standby was in contact recently. If so, a new primary waits up to
                one grace period for it to start replicating.
        """
        durable = [f.sequence for f in self._list_progress_of_live_standbys(now_ms, standbys)]
        if durable:
            self._published = max(self._published, min(local_sequence, max(durable)))
        elif not expected or now_ms - self._since_ms > self._grace_ms:
            self._published = max(self._published, local_sequence)
        return self._published

    def get_durable_sequence(self, host: str) -> int:
        """Return the last sequence number that `host` reported as durable, or 0 if unknown."""
        follower = self._by_host.get(host)
        return follower.sequence if follower else 0

    def count_live_and_caught_up_standbys(
        self, sequence: int, now_ms: Millis, standbys: Collection[str]
    ) -> tuple[int, int]:
        """Count the live standbys, and those that have journal entry `sequence` on disk."""
        live = self._list_progress_of_live_standbys(now_ms, standbys)
        return len(live), sum(1 for f in live if f.sequence >= sequence)

    def _list_progress_of_live_standbys(
        self, now_ms: Millis, standbys: Collection[str]
    ) -> list[StandbyProgress]:
        return [
            follower
            for host, follower in self._by_host.items()
            if host in standbys and now_ms - follower.heard_ms <= self._grace_ms
        ]

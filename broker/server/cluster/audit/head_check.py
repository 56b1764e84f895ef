"""Detect lost journal entries by checking the newest entry (head) that each member has seen.

Each member stores the newest signed head it has seen and sends it with every heartbeat. A head that
is missing from this journal proves that rows were lost or replaced, for example by restoring an old
copy, a disk fault or tampering. After a failover, the row may instead be on another key holder that
has not merged yet, so a mismatch is confirmed only after a grace period.

This state is in memory and is rebuilt from heartbeats within seconds of a start. Each confirmed
mismatch is written to the journal once.
"""

from collections.abc import Iterable

import msgspec

from broker.common.units import Millis, UnixSeconds
from broker.wire.cluster.signed_statements import JournalHeadPosition

WITNESS_TTL_S = 86_400
"""A member stops counting as a witness after a day without a heartbeat."""

MISMATCHES_MAX = 64
"""Limit on tracked mismatches, since members may send false reports."""


class JournalHeadMismatch(msgspec.Struct, frozen=True):
    """A journal position and hash that a member has seen but that this node's journal lacks.

    `recorded` is set once the mismatch has been written to the journal.
    """

    host: str
    head: JournalHeadPosition
    since_ms: Millis
    recorded: bool = False


class JournalHeadWitnessTracker:
    """Tracks whether the journal head that each member reports is in this node's journal."""

    def __init__(self) -> None:
        self._matches: dict[str, tuple[str, JournalHeadPosition, UnixSeconds]] = {}
        self._mismatches: dict[tuple[str, str], JournalHeadMismatch] = {}

    def record_matching_head(
        self, member_id: str, host: str, head: JournalHeadPosition, now: UnixSeconds
    ) -> None:
        """Record that this journal contains the newest entry that the member has seen."""
        self._matches[member_id] = (host, head, now)

    def add_mismatch(self, host: str, head: JournalHeadPosition, now_ms: Millis) -> bool:
        """Track a mismatch. Return False if it is already tracked or the limit is reached."""
        key = (host, head.hash)
        if key in self._mismatches or len(self._mismatches) >= MISMATCHES_MAX:
            return False
        self._mismatches[key] = JournalHeadMismatch(host, head, now_ms)
        return True

    def list_mismatches(self) -> tuple[JournalHeadMismatch, ...]:
        return tuple(self._mismatches.values())

    def list_mismatches_past_grace(
        self, now_ms: Millis, grace_ms: int
    ) -> tuple[JournalHeadMismatch, ...]:
        """Return the journal head mismatches that outlasted the grace period and are unrecorded."""
        return tuple(
            mismatch
            for mismatch in self._mismatches.values()
            if not mismatch.recorded and now_ms - mismatch.since_ms >= grace_ms
        )

    def confirm_or_drop_mismatch(self, mismatch: JournalHeadMismatch, *, confirmed: bool) -> None:
        """Confirm a journal head mismatch, or drop it if a split-brain merge added the entry."""
        key = (mismatch.host, mismatch.head.hash)
        if confirmed:
            self._mismatches[key] = JournalHeadMismatch(
                mismatch.host, mismatch.head, mismatch.since_ms, recorded=True
            )
        else:
            self._mismatches.pop(key, None)

    def mark_mismatch_unconfirmed(self, mismatch: JournalHeadMismatch) -> None:
        """Undo `confirm_or_drop_mismatch` after its transaction was rolled back."""
        self._mismatches[mismatch.host, mismatch.head.hash] = mismatch

    def forget_head_reported_by_member(self, member_id: str) -> None:
        self._matches.pop(member_id, None)

    def count_members_with_matching_head(self, now: UnixSeconds) -> int:
        """Count the members that reported a matching journal head within `WITNESS_TTL_S`."""
        return sum(1 for _, _, at in self._matches.values() if now - at <= WITNESS_TTL_S)

    def list_confirmed_mismatches(self) -> tuple[JournalHeadMismatch, ...]:
        """Return one confirmed mismatch per host, sorted by host."""
        by_host = {
            mismatch.host: mismatch for mismatch in self._mismatches.values() if mismatch.recorded
        }
        return tuple(by_host[host] for host in sorted(by_host))


def pick_newest_journal_head(
    heads: Iterable[JournalHeadPosition | None],
) -> JournalHeadPosition | None:
    """Return the newest head, ordered by term and then by sequence number."""
    known = [head for head in heads if head is not None]
    return max(known, key=lambda head: (head.term, head.sequence), default=None)

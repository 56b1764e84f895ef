"""The ledger of a simulated node: a hash-chained journal, archived entries and derived state.

Journal rows are immutable and shared between nodes, so a backup is just two short lists.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from broker.common.units import UnixSeconds
from broker.server.cluster.replication.logic.conflict_resolution import UnreplicatedEntry
from broker.wire.codec import decode_journal_record, encode_journal_record
from broker.wire.journal.facts import (
    AnyFact,
    InviteUsed,
    MemberJoined,
    MemberRevoked,
    MergeConflict,
    RecordMergedFromFormerPrimary,
    RecordOrigin,
)
from broker.wire.journal.logical_timestamps import (
    LogicalTimestamp,
    TimestampedFact,
    get_original_logical_timestamp,
)

HASH_MASK = (1 << 61) - 1
ONE_BY_ONE = 8

JournalPosition = tuple[int, int]
"""A journal position: sequence number and hash."""
GENESIS: JournalPosition = (0, 0)


class SimJournalRow(NamedTuple):
    """A journal row. `hash` covers its timestamp, its content and all earlier rows.

    `at` is the wall-clock time of the node that wrote it.
    """

    sequence: int
    term: int
    node: str
    incarnation: str
    fact: AnyFact
    hash: int
    at: UnixSeconds = UnixSeconds(0)

    def as_unreplicated_entry(self) -> UnreplicatedEntry:
        """Convert this row to the entry that a former primary submits for a split-brain merge.

        The entry keeps the row's original source.
        """
        if isinstance(self.fact, RecordMergedFromFormerPrimary):
            return UnreplicatedEntry(
                self.fact.origin, decode_journal_record(self.fact.payload), self.fact.payload
            )
        stamp = (self.term, self.sequence, self.node, self.incarnation)
        origin = RecordOrigin(*stamp, self.at, "", f"{self.hash:x}")
        return UnreplicatedEntry(origin, self.fact, encode_journal_record(self.fact))


def compute_journal_row_hash(previous: int, stamp: LogicalTimestamp, content: int) -> int:
    """Return a journal row's hash.

    `content` is a deterministic number that stands for the payload.
    """
    position = (stamp.term, stamp.sequence, int(stamp.incarnation, 16))
    return hash((previous, *position, content)) & HASH_MASK


class SimLedger:
    """A node's journal and the state derived from it. Implements `JournalMergeQueries`."""

    def __init__(
        self, rows: Iterable[SimJournalRow] = (), archive: Iterable[SimJournalRow] = ()
    ) -> None:
        self.rows: list[SimJournalRow] = []
        self.archive = {row.hash: row for row in archive}
        self.writing_term = 0
        self._reset_derived_state()
        for row in rows:
            self.append(row)

    def _reset_derived_state(self) -> None:
        self.hashes: set[int] = set()
        self.stamped: dict[LogicalTimestamp, AnyFact] = {}
        self.joined: dict[str, str] = {}
        self.revoked: set[str] = set()
        self.used: dict[str, list[str]] = {}
        self._reviews: set[str] = set()

    @property
    def last_journal_position(self) -> JournalPosition:
        """The position of the last journal row."""
        return (len(self.rows), self.rows[-1].hash) if self.rows else GENESIS

    @property
    def journal_and_archive_row_hashes(self) -> set[int]:
        """The hashes of all journal rows on this disk.

        This includes archived rows and the original hashes of rows copied in by a split-brain
        merge.
        """
        archived = self.archive.values()
        return self.hashes | self.archive.keys() | {_get_original_row_hash(row) for row in archived}

    @property
    def last_term(self) -> int:
        """The election term of the last journal row."""
        return self.rows[-1].term if self.rows else 0

    def append(self, row: SimJournalRow) -> None:
        """Append a journal row whose sequence number follows the last one."""
        assert row.sequence == len(self.rows) + 1
        self.rows.append(row)
        self.hashes.add(row.hash)
        self.archive.pop(row.hash, None)
        fact = row.fact
        if isinstance(fact, RecordMergedFromFormerPrimary):
            self.hashes.add(int(fact.origin.hash, 16))
            self._apply_journal_record(
                get_original_logical_timestamp(fact.origin), decode_journal_record(fact.payload)
            )
        else:
            self._apply_journal_record(
                LogicalTimestamp(row.term, row.sequence, row.node, row.incarnation, row.at), fact
            )

    def _apply_journal_record(self, stamp: LogicalTimestamp, fact: AnyFact) -> None:
        self.stamped[stamp] = fact
        if isinstance(fact, MemberJoined):
            self.joined[fact.member_id] = fact.host
        elif isinstance(fact, MemberRevoked):
            self.revoked.add(fact.member_id)
        elif isinstance(fact, InviteUsed):
            self.used.setdefault(fact.invite_id, []).append(fact.member_id)
        elif isinstance(fact, MergeConflict):
            self._reviews.add(fact.review_id)

    def cut(self, sequence: int) -> int:
        """Move the journal rows after `sequence` to the archive and return their count."""
        kept, gone = self.rows[:sequence], self.rows[sequence:]
        self.archive.update((row.hash, row) for row in gone)
        self.rows = []
        self._reset_derived_state()
        for row in kept:
            self.append(row)
        return len(gone)

    def orphans(self) -> list[SimJournalRow]:
        """Return the archived rows that still await a split-brain merge, in timestamp order.

        A row counts as merged only once it is in this journal. The primary's acknowledgment is not
        enough, because its disk may be lost before a standby has the row.
        """
        unmerged = [
            row for row in self.archive.values() if _get_original_row_hash(row) not in self.hashes
        ]
        return sorted(unmerged, key=lambda row: (row.term, row.sequence, row.hash))

    # Replication between a follower and the primary.

    def sample_positions_to_find_divergence(self) -> tuple[JournalPosition, ...]:
        """Return journal positions that a peer can use to find where two journals diverge.

        They are ordered newest first, with growing gaps.
        """
        marks, at, gap = [], len(self.rows), 1
        while at > 0:
            marks.append((at, self.rows[at - 1].hash))
            gap = 1 if len(marks) < ONE_BY_ONE else gap * 2
            at -= gap
        return (*marks, GENESIS)

    def find_newest_common_position(self, locator: Sequence[JournalPosition]) -> JournalPosition:
        """Return the newest of these positions that is in this journal."""
        return next((mark for mark in locator if self.has(mark)), GENESIS)

    def has(self, mark: JournalPosition) -> bool:
        """Return whether this journal has a row with this sequence number and hash."""
        sequence, row_hash = mark
        if sequence == 0:
            return True
        return sequence <= len(self.rows) and self.rows[sequence - 1].hash == row_hash

    def list_active_invite_redeemers(self, invite_id: str) -> list[str]:
        """Return members that joined with this invite and are not revoked."""
        users = self.used.get(invite_id, ())
        return [member for member in users if member in self.joined and member not in self.revoked]

    def find_duplicate_hostnames(self) -> list[str]:
        """Return the hostnames that more than one active member has."""
        active = Counter(h for m, h in self.joined.items() if m not in self.revoked)
        return [host for host, count in active.items() if count > 1]

    # The `JournalMergeQueries` interface. It allows treating every fact as related.

    @property
    def term(self) -> int:
        """The term that the primary writes in."""
        return self.writing_term

    def contains_original_entry(self, origin: RecordOrigin) -> bool:
        """Return whether row `origin` is in this journal, directly or via a split-brain merge."""
        return int(origin.hash, 16) in self.hashes

    def find_potential_conflicts(self, _fact: AnyFact) -> Iterable[TimestampedFact]:
        """Return every journal record as a conflict candidate for the split-brain merge."""
        return self.stamped.items()

    def has_review(self, review_id: str) -> bool:
        """Return whether this split-brain merge conflict is recorded for operator review."""
        return review_id in self._reviews


def _get_original_row_hash(row: SimJournalRow) -> int:
    fact = row.fact
    return (
        int(fact.origin.hash, 16) if isinstance(fact, RecordMergedFromFormerPrimary) else row.hash
    )

"""Journal replication: finding a common entry, reading and installing pages, and forks.

A follower's journal is an exact prefix of the primary's. If both wrote, the follower's entries
after the last common one are unreplicated entries (orphans). They move from the journal to the
`archive` table and are submitted to the primary from there. An entry is never in both.

Every change to the journal here is part of the open transaction, and a failure partway rolls back
the whole transaction.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import islice, takewhile

from broker.common.errors import (
    ForkedError,
    LedgerDamagedError,
    MalformedMessageError,
    UnknownKindError,
)
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.ledger.backend import Connection
from broker.server.ledger.journal import chain as journal
from broker.server.ledger.journal import trimming
from broker.server.ledger.journal.pages import estimate_max_replicated_size_bytes
from broker.server.ledger.journal.queries import JournalQueries
from broker.server.ledger.journal.trimming import ArchivedRange
from broker.server.ledger.local.incarnation import FIRST_TERM
from broker.server.ledger.local.state import LocalState
from broker.server.ledger.projections import projection
from broker.server.ledger.rows import JournalHead, JournalRow
from broker.server.ledger.sqlite.archive import SEGMENT_ROWS
from broker.wire.cluster.replication import JournalPosition
from broker.wire.codec import decode_journal_record
from broker.wire.journal import hash_chain
from broker.wire.journal.facts import AnyFact

ROWS_MAX = 4096
"""Maximum number of rows in a page, regardless of their size."""
PAGE_ROWS = 512
"""Rows fetched per query, about one page of typical rows."""

LOCATOR_DENSE_ROWS = 8
"""How many of the newest entries a position sample lists in full, to find short forks exactly."""

GENESIS_HEAD = JournalHead(FIRST_TERM, 0, hash_chain.GENESIS.hex())
GENESIS = JournalPosition(0, hash_chain.GENESIS.hex())
"""The position before the first row of every journal."""

_OLDEST = "SELECT min(at) FROM journal WHERE sequence BETWEEN ?1 AND ?1 + 64"
"""Uses a range of rows so that one row with a wrong clock cannot decide the result."""
_NEAREST = "SELECT max(sequence) FROM journal WHERE sequence <= ?"
_HASHES = "SELECT hash FROM journal WHERE sequence >= ? ORDER BY sequence LIMIT ?"

_COPY_TO_ORPHANS = """INSERT INTO archive (hash, sequence, term, at, node, incarnation, actor,
    event,
        payload, archived_at, adopted)
    SELECT hash, sequence, term, at, node, incarnation, actor, event, payload, ?, 0
    FROM journal WHERE sequence > ? ORDER BY sequence"""
_TRUNCATE_JOURNAL = "DELETE FROM journal WHERE sequence > ?"

# The journal that an orphan belonged to is gone, so only its own hash identifies it.
_ORPHAN = """SELECT sequence, term, at, node, incarnation, actor, event, payload, x'', hash
    FROM archive WHERE adopted = 0"""
_ORPHANS = f"{_ORPHAN} ORDER BY event <> 'member.revoked', term, sequence, hash LIMIT ?"
_ORPHAN_RENAMES = f"{_ORPHAN} AND event = 'member.renamed' ORDER BY term, sequence, hash LIMIT ?"
_ORPHAN_COUNT = "SELECT count(*) FROM archive WHERE adopted = 0"
_MARK_ADOPTED = "UPDATE archive SET adopted = 1 WHERE hash = ?"
_HAS_ORPHANS = "SELECT EXISTS (SELECT 1 FROM archive)"
_DELETE_ORPHAN = "DELETE FROM archive WHERE hash = ?"


def sample_sequences_to_find_divergence(head_sequence: int) -> tuple[int, ...]:
    """Return the sequence numbers to sample when looking for a common journal entry.

    These are, newest first and at most 62: the last `LOCATOR_DENSE_ROWS` entries, then entries at
    doubling distances, then 1 and 0. Entry 1 distinguishes two different meshes from two long
    branches of one mesh.
    """
    chosen = list(range(head_sequence, max(0, head_sequence - LOCATOR_DENSE_ROWS), -1))
    gap = 2
    while chosen and chosen[-1] - gap > 1:
        chosen.append(chosen[-1] - gap)
        gap *= 2
    if chosen and chosen[-1] > 1:
        chosen.append(1)
    return (*chosen, 0)


class JournalReplicationStore(LocalState, JournalQueries):
    """Ledger operations for serving and applying replicated rows.

    Reads include uncommitted rows of the open transaction, so a reply built from them must not be
    sent before the commit.
    """

    def sample_journal_positions(self) -> tuple[JournalPosition, ...]:
        """Return increasingly sparse positions in this journal, from the head back to genesis.

        In the trimmed range, the nearest earlier row still in the ledger is used.
        """
        trimmed = self.get_archived_rows_watermark().sequence
        sequences = (
            self._fetch_int(_NEAREST, (sequence,)) if 0 < sequence <= trimmed else sequence
            for sequence in sample_sequences_to_find_divergence(self._head.sequence)
        )
        return tuple(map(self.get_position_at_sequence, dict.fromkeys(sequences)))

    def get_position_at_sequence(self, sequence: int) -> JournalPosition:
        """Return the position of row `sequence`, or `GENESIS` for 0.

        Raises:
            ValueError: The journal has no such row.
        """
        if sequence == 0:
            return GENESIS
        row_hash = self.get_row_hash_at_sequence(sequence)
        if not row_hash:
            raise ValueError(f"sequence={sequence} head={self._head.sequence}")
        return JournalPosition(sequence, row_hash)

    def find_common_position(self, locator: Iterable[JournalPosition]) -> JournalPosition | None:
        """Return the newest of another node's sampled positions found in this journal, or None."""
        newest_first = sorted(locator, key=lambda mark: mark.sequence, reverse=True)
        return next(
            (mark for mark in newest_first if self._get_journal_head_at_position(mark) is not None),
            None,
        )

    def read_rows_after_sequence(self, sequence: int, bytes_max: int) -> list[JournalRow]:
        """Return the rows after `sequence` that fit in `bytes_max`, and at least one if any."""
        return _take_rows_within_byte_limit(
            islice(self.iter_rows_after(sequence, PAGE_ROWS), ROWS_MAX), bytes_max
        )

    def count_leading_rows_already_stored(self, rows: Sequence[JournalRow]) -> int:
        """Return how many leading `rows` this journal already contains."""
        if not rows:
            return 0
        first = rows[0].sequence
        if first > self.get_archived_rows_watermark().sequence:
            local_hashes = (row[0] for row in self._fetch_all(_HASHES, (first, len(rows))))
        else:
            local_hashes = (row.hash for row in self.iter_rows_after(first - 1, len(rows)))
        pairs = zip(rows, local_hashes, strict=False)
        return sum(1 for _ in takewhile(lambda pair: pair[0].hash == pair[1], pairs))

    def has_rows_to_archive(self, before: int) -> bool:
        """Return whether enough rows are older than `before` to fill an archive segment."""
        segment_end = self.get_archived_rows_watermark().sequence + SEGMENT_ROWS
        if segment_end > self._head.sequence - trimming.KEEP_NEWEST_ROWS:
            return False
        return self._fetch_int(_OLDEST, (segment_end,)) < before

    def delete_archived_rows(self, archived: ArchivedRange) -> bool:
        """Delete rows that have been archived, within the open transaction if there is one.

        Returns:
            False, without changing anything, if the journal was trimmed or forked meanwhile.
        """
        with self._join_or_begin_transaction() as connection:
            return trimming.delete_archived_rows(connection, archived)

    def restore_archived_rows(self) -> None:
        """Restore all archived rows to the journal, so that a copy needs no archive."""
        if self.get_archived_rows_watermark().sequence:
            assert self._backend.archive is not None
            with self._join_or_begin_transaction() as connection:
                trimming.restore_from_archive(connection, self._backend.archive, GENESIS_HEAD)

    def append_replicated_rows(self, rows: Sequence[JournalRow]) -> None:
        """Append rows from the primary's journal unchanged, within the open transaction.

        Raises:
            ForkedError: The first row does not follow the head. Nothing was changed.
            MalformedMessageError: A row has a wrong hash, a lower term or an invalid payload.
                Nothing was changed.
            UnknownKindError: A row is from a newer release. Nothing was changed, unless the unknown
                fact was inside an adopted row, which rolls back the transaction.
            LedgerDamagedError: A row conflicts with earlier rows, so one side is corrupt. The
                transaction was rolled back.
            StorageError: The write failed, and the transaction was rolled back.
        """
        self._require_open_transaction()
        facts = list(_decode_rows_checking_hash_chain(self._head, rows))
        if not rows:
            return
        with self._rollback_on_error(
            "the replicated rows conflict with earlier rows"
        ) as connection:
            for row, fact in zip(rows, facts, strict=True):
                projection.apply_record_and_append_to_journal(connection, row, fact)
            if self._fetch_int(_HAS_ORPHANS):
                connection.executemany(_DELETE_ORPHAN, ((row.hash,) for row in rows))
        self._head = journal.make_journal_head_from_row(rows[-1])
        self.set_term(max(self._term, self._head.term))

    def truncate_and_set_aside_rows(self, mark: JournalPosition, now: UnixSeconds) -> int:
        """Cut the journal back to `mark`, setting later entries aside as unreplicated.

        Return their count. This is atomic with the open transaction. The term and the stored
        replies are kept: a retry gets the reply that this node gave as primary, and its effects are
        merged with the unreplicated entries.

        Raises:
            ForkedError: The journal has no such entry. Nothing was changed.
            LedgerDamagedError: The remaining entries are inconsistent. The transaction was rolled
                back.
            StorageError: The write failed, and the transaction was rolled back.
        """
        self._require_open_transaction()
        base = self._get_journal_head_at_position(mark)
        if base is None:
            raise ForkedError(f"this journal has no row {mark.sequence} with that hash")
        if base.sequence == self._head.sequence:
            return 0
        with self._rollback_on_error(
            "the rows before the fork conflict with each other"
        ) as connection:
            if base.sequence < self.get_archived_rows_watermark().sequence:
                assert self._backend.archive is not None
                trimming.restore_from_archive(connection, self._backend.archive, base)
            connection.execute(_COPY_TO_ORPHANS, (now, base.sequence))
            with trimming.allow_journal_deletes(connection):
                orphan_count = connection.execute(_TRUNCATE_JOURNAL, (base.sequence,)).rowcount
            projection.rebuild_derived_tables(connection)
        self._head = base
        return orphan_count

    def orphans(self, bytes_max: int) -> list[JournalRow]:
        """Return the oldest unreplicated entries that await the primary's split-brain merge.

        The result fits in `bytes_max`, but has at least one entry if there is any. Revocations come
        first, so that no member loses its name to one that a later page revokes. `previous_hash` is
        empty, because an unreplicated entry is identified by its hash.
        """
        with (
            self._translate_errors(),
            closing(self._connection.execute(_ORPHANS, (ROWS_MAX,))) as lines,
        ):
            return _take_rows_within_byte_limit((JournalRow(*line) for line in lines), bytes_max)

    def list_member_renames_awaiting_merge(self, limit: int) -> list[JournalRow]:
        """Return the oldest member renames that still await the primary's split-brain merge."""
        return [JournalRow(*line) for line in self._fetch_all(_ORPHAN_RENAMES, (limit,))]

    def mark_unreplicated_entries_merged(self, hashes: Iterable[bytes]) -> None:
        """Mark unreplicated entries, by hash, as included in the primary's split-brain merge."""
        with self._join_or_begin_transaction() as connection:
            connection.executemany(_MARK_ADOPTED, ((row_hash,) for row_hash in hashes))

    def count_unreplicated_entries(self) -> int:
        """Count the unreplicated journal entries that await the primary's split-brain merge."""
        return self._fetch_int(_ORPHAN_COUNT)

    def _get_journal_head_at_position(self, mark: JournalPosition) -> JournalHead | None:
        if mark == GENESIS:
            return GENESIS_HEAD
        row = self.get_row_at_sequence(mark.sequence)
        return (
            journal.make_journal_head_from_row(row)
            if row is not None and row.hash.hex() == mark.hash
            else None
        )

    @contextmanager
    def _rollback_on_error(self, conflict_message: str) -> Iterator[Connection]:
        """Yield the connection, and roll back the open transaction on any exception."""
        connection = self._connection
        try:
            with self._translate_errors():
                yield connection
        except connection.IntegrityError as error:
            self._fail_transaction()
            raise LedgerDamagedError(
                f"{self._backend.display_location}: {conflict_message}: {error}; nothing was "
                "changed",
                hint=t"compare the journals: {Command('certmesh audit verify')}; then "
                t"{Command('certmesh audit verify', on='the primary')}",
            ) from error
        except BaseException:
            self._fail_transaction()
            raise


def _decode_rows_checking_hash_chain(
    head: JournalHead, rows: Iterable[JournalRow]
) -> Iterator[AnyFact]:
    """Decode the rows, checking that each one continues the hash chain."""
    for row in rows:
        journal.check_row_follows_head(head, row)
        yield _decode_replicated_record(row)
        head = journal.make_journal_head_from_row(row)


def _decode_replicated_record(row: JournalRow) -> AnyFact:
    try:
        fact = decode_journal_record(row.payload)
    except UnknownKindError:
        raise UnknownKindError(
            f"row {row.sequence} ({row.event[:64]}) was written by a newer release",
            hint="upgrade this node to the primary's release",
        ) from None
    if projection.get_audit_event_name(fact) != row.event:
        raise MalformedMessageError(
            f"the event name of row {row.sequence} does not match its payload"
        )
    return fact


def _take_rows_within_byte_limit(rows: Iterable[JournalRow], bytes_max: int) -> list[JournalRow]:
    """Return the leading rows that fit in `bytes_max`, and at least one if any."""
    page: list[JournalRow] = []
    remaining_bytes = bytes_max
    for row in rows:
        remaining_bytes -= estimate_max_replicated_size_bytes(row)
        if page and remaining_bytes < 0:
            break
        page.append(row)
    return page

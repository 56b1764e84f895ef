"""Convert between journal rows and `ReplicatedJournalEntry`, their replication format.

A replicated entry (a "line") omits the row's sequence number and both hashes. Lines are sent in
pages. A page identifies the row that precedes its lines, and the receiver recomputes the rest. Any
changed, missing or reordered line changes the final hash, which the page's signed head
authenticates.
"""

from collections.abc import Iterable

from broker.common.units import UnixSeconds
from broker.server.ledger.journal.chain import build_row
from broker.server.ledger.rows import JournalRow
from broker.wire.cluster.replication import JournalPosition, ReplicatedJournalEntry

LINE_OVERHEAD_BYTES = 192
"""Upper bound on the encoding overhead of one line: field names, numbers and lengths."""


def convert_row_to_replicated_entry(row: JournalRow) -> ReplicatedJournalEntry:
    """Convert a journal row to its replication format, without sequence number or hashes."""
    return ReplicatedJournalEntry(
        term=row.term,
        at=UnixSeconds(row.at),
        node=row.node,
        incarnation=row.incarnation,
        actor=row.actor,
        event=row.event,
        payload=row.payload,
    )


def build_row_from_replicated_entry(
    after: JournalPosition, line: ReplicatedJournalEntry
) -> JournalRow:
    """Rebuild the journal row for a replicated entry that directly follows position `after`.

    Raises:
        ValueError: `after.hash` is not valid hex. Unpacked pages are already checked for this.
    """
    hashed = (
        after.sequence + 1,
        line.term,
        line.at,
        line.node,
        line.incarnation,
        line.actor,
        line.event,
        line.payload,
    )
    return build_row(bytes.fromhex(after.hash), hashed)


def build_rows_from_replicated_entries(
    after: JournalPosition, lines: Iterable[ReplicatedJournalEntry]
) -> list[JournalRow]:
    """Rebuild journal rows from consecutive replicated entries that follow `after`."""
    rows: list[JournalRow] = []
    for line in lines:
        rows.append(build_row_from_replicated_entry(after, line))
        after = get_journal_position(rows[-1])
    return rows


def get_journal_position(row: JournalRow) -> JournalPosition:
    """Return the row's journal position: its sequence number and hash."""
    return JournalPosition(row.sequence, row.hash.hex())


def estimate_max_replicated_size_bytes(row: JournalRow) -> int:
    """Return an upper bound on a journal row's uncompressed size when replicated."""
    texts = row.node + row.incarnation + row.actor + row.event
    return LINE_OVERHEAD_BYTES + len(texts.encode()) + len(row.payload)

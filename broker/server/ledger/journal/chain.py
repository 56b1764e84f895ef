"""The journal's hash chain.

`hash = SHA-256(previous_hash || msgpack([sequence, term, at, node, incarnation, actor, event,
payload]))`. The first row's `previous_hash` is 32 zero bytes. The chain detects any change within
the journal, and the stored head detects truncation. Neither detects replacement of the whole file
by an older copy; the signed heads stored by other nodes do.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from broker.common.errors import ForkedError, MalformedMessageError
from broker.common.units import UnixSeconds
from broker.server.ledger.backend import Connection, JournalArchive
from broker.server.ledger.journal import trim_watermark
from broker.server.ledger.rows import JournalHead, JournalRow
from broker.wire.journal.hash_chain import HashedColumns, row_hash

SELECT = (
    "SELECT sequence, term, at, node, incarnation, actor, event, payload, previous_hash, hash "
    "FROM journal"
)
_INSERT = "INSERT INTO journal VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_PAGE = " WHERE sequence > ? ORDER BY sequence LIMIT ?"
_PAGE_ROWS = 1000
_HASHED_COLUMNS = 8

_RawRow = tuple[int, int, int, str, str, str, str, bytes, bytes, bytes]
HASH_MISMATCH = "the row does not match its hash"


class RowMetadata(msgspec.Struct, frozen=True):
    """The term, time and writer of a new journal row."""

    term: int
    at: UnixSeconds
    node: str
    incarnation: str
    actor: str


class ChainVerificationResult(msgspec.Struct, frozen=True):
    """Result of hash chain verification. `first_bad` is None if the chain is intact."""

    rows: int
    head_hash: bytes
    first_bad: int | None
    detail: str


def build_next_row(
    head: JournalHead, logical_time: RowMetadata, event: str, payload: bytes
) -> JournalRow:
    """Build the row that follows `head`."""
    hashed = (
        head.sequence + 1,
        logical_time.term,
        logical_time.at,
        logical_time.node,
        logical_time.incarnation,
        logical_time.actor,
        event,
        payload,
    )
    return build_row(bytes.fromhex(head.hash), hashed)


def build_row(previous: bytes, hashed: HashedColumns) -> JournalRow:
    """Build a row from its hashed columns and the previous row's hash."""
    return JournalRow(*hashed, previous, row_hash(previous, hashed))


def check_row_follows_head(head: JournalHead, row: JournalRow) -> None:
    """Check that `row` is a valid successor of `head`.

    Raises:
        ForkedError: The row follows a different row.
        MalformedMessageError: The row does not match its hash, or its term is lower.
    """
    label = f"row {row.sequence}"
    if row.sequence != head.sequence + 1 or row.previous_hash.hex() != head.hash:
        raise ForkedError(f"{label} does not follow row {head.sequence} of this journal")
    if row_hash(row.previous_hash, _hashed_columns(row)) != row.hash:
        raise MalformedMessageError(f"{label} does not match its hash")
    if row.term < head.term:
        raise MalformedMessageError(
            f"{label} has term {row.term}, which is lower than term {head.term}"
        )


def make_journal_head_from_row(row: JournalRow) -> JournalHead:
    """Return the head of a journal whose last row is `row`."""
    return JournalHead(row.term, row.sequence, row.hash.hex())


def insert(connection: Connection, row: JournalRow) -> None:
    """Insert a row within the caller's transaction."""
    connection.execute(_INSERT, (*_hashed_columns(row), row.previous_hash, row.hash))


def read_head(connection: Connection) -> JournalHead:
    row = connection.execute("SELECT term, sequence, hash FROM head WHERE id = 1").fetchone()
    if row is None:
        raise connection.DatabaseError("the head row is missing")
    return JournalHead(term=row[0], sequence=row[1], hash=row[2].hex())


def write_head(connection: Connection, head: JournalHead, before: JournalHead) -> bool:
    """Advance the stored head, once per transaction. Return False if it was not `before`."""
    written = connection.execute(
        "UPDATE head SET term = ?, sequence = ?, hash = ? WHERE id = 1 AND hash = ?",
        (head.term, head.sequence, bytes.fromhex(head.hash), bytes.fromhex(before.hash)),
    )
    return written.rowcount == 1


def iter_rows(connection: Connection, select: str, after: int = 0) -> Iterator[Any]:
    """Yield journal rows after `after`.

    The first column of `select` must be the sequence. Rows are fetched in pages because some
    drivers load the entire result into memory.
    """
    while page := connection.execute(select + _PAGE, (after, _PAGE_ROWS)).fetchall():
        yield from page
        after = page[-1][0]


def has_row(connection: Connection, known: JournalHead) -> bool:
    """Return whether the journal has a row with this sequence number and hash."""
    row = connection.execute(
        "SELECT hash FROM journal WHERE sequence = ?", (known.sequence,)
    ).fetchone()
    return row is not None and bytes(row[0]).hex() == known.hash


def verify_hash_chain(
    connection: Connection, known: JournalHead | None = None, archive: JournalArchive | None = None
) -> ChainVerificationResult:
    """Recompute the hash chain and compare the result with the stored head.

    Rows are streamed and never decoded, which takes about 3 microseconds each.

    Args:
        connection: Any connection to the ledger.
        known: A head that this machine verified earlier. Verification resumes after it, or starts
            from the beginning if the ledger does not have that exact row.
        archive: The archive, needed to verify from the first row. Without it, only the rows still
            in the ledger are verified.
    """
    watermark = trim_watermark.read_watermark(connection)
    start = watermark.sequence
    previous = watermark.hash
    if known is not None and known.sequence >= start and has_row(connection, known):
        start = known.sequence
        previous = bytes.fromhex(known.hash)
    elif (
        start
        and (problem := trim_watermark.find_first_corrupt_row(connection, watermark, archive))
        is not None
    ):
        return ChainVerificationResult(problem[0] - 1, b"", *problem)
    verdict = _verify_row_hash_chain(iter_rows(connection, SELECT, start), start, previous)
    return (
        verdict
        if verdict.first_bad is not None
        else _verify_chain_ends_at_head(verdict, read_head(connection))
    )


def _verify_row_hash_chain(
    rows: Iterable[_RawRow], expected: int, previous: bytes
) -> ChainVerificationResult:
    for row in rows:
        expected += 1
        if row[0] != expected or row[8] != previous:
            return ChainVerificationResult(
                expected - 1, previous, expected, _describe_hash_chain_break(row[0], expected)
            )
        previous = row_hash(previous, row[:_HASHED_COLUMNS])
        if previous != row[9]:
            return ChainVerificationResult(expected - 1, row[8], expected, HASH_MISMATCH)
    return ChainVerificationResult(expected, previous, None, "")


def _describe_hash_chain_break(actual: int, expected: int) -> str:
    if actual != expected:
        return f"row {expected} is missing; the next row is {actual}"
    return "the row's previous hash does not match the preceding row"


def _verify_chain_ends_at_head(
    verdict: ChainVerificationResult, head: JournalHead
) -> ChainVerificationResult:
    if (verdict.rows, verdict.head_hash.hex()) == (head.sequence, head.hash):
        return verdict
    return ChainVerificationResult(
        rows=verdict.rows,
        head_hash=verdict.head_hash,
        first_bad=min(verdict.rows, head.sequence) + (verdict.rows != head.sequence),
        detail=f"the journal ends at row {verdict.rows}, but the stored head is row "
        f"{head.sequence}",
    )


def _hashed_columns(row: JournalRow) -> HashedColumns:
    return (
        row.sequence,
        row.term,
        row.at,
        row.node,
        row.incarnation,
        row.actor,
        row.event,
        row.payload,
    )

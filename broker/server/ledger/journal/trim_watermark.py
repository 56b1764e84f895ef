"""The trim watermark: the last row that may have moved to the archive.

The watermark is local to this copy of the ledger; all nodes have the same journal however it is
split. It stores the hash that the next row must follow and a digest of the earlier rows that were
retained, so the ledger can be verified at startup without the archive.
"""

import hashlib
from collections.abc import Iterator
from typing import Any

import msgspec

from broker.common.errors import LedgerDamagedError, StorageError
from broker.server.ledger.backend import Connection, JournalArchive
from broker.wire.journal.hash_chain import GENESIS, row_hash

WATERMARK_KEY = "ledger.trimmed"
SELECT_WATERMARK = f"SELECT value FROM local WHERE key = '{WATERMARK_KEY}'"  # noqa: S608 (constant SQL)
_WRITE = """INSERT INTO local VALUES (?1, ?2) ON CONFLICT (key) DO UPDATE SET value = ?2"""
_SELECT_RETAINED = """SELECT sequence, term, at, node, incarnation, actor, event, payload,
        previous_hash, hash
    FROM journal WHERE sequence <= ? AND sequence > ? ORDER BY sequence LIMIT 1000"""
_HASHED_COLUMNS = 8


class TrimWatermark(msgspec.Struct, frozen=True):
    """The last journal entry that may exist only in the archive.

    `stayed` is a digest of the earlier entries that are still in the ledger.
    """

    sequence: int = 0
    hash: bytes = GENESIS
    stayed: bytes = b""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TrimWatermark).decode


def read_watermark(connection: Connection) -> TrimWatermark:
    return decode_watermark(connection.execute(SELECT_WATERMARK).fetchone())


def decode_watermark(row: tuple[Any, ...] | None) -> TrimWatermark:
    """Decode the result of `SELECT_WATERMARK`.

    Raises:
        LedgerDamagedError: The stored value is corrupt.
    """
    try:
        return TrimWatermark() if row is None else _decode(bytes(row[0]))
    except msgspec.MsgspecError as error:
        raise LedgerDamagedError(
            f"cannot read the journal's trim watermark: {error}",
            hint="stop the broker and restore the ledger from a backup or a standby",
        ) from None


def write_watermark(connection: Connection, watermark: TrimWatermark) -> None:
    """Store the watermark, in the same transaction that deletes the rows."""
    connection.execute(_WRITE, (WATERMARK_KEY, _encode(watermark)))


def digest_row_hashes(hashes: list[bytes]) -> bytes:
    """Return the SHA-256 of the row hashes, concatenated in order."""
    return hashlib.sha256(b"".join(hashes)).digest()


def find_first_corrupt_row(
    connection: Connection, watermark: TrimWatermark, archive: JournalArchive | None
) -> tuple[int, str] | None:
    """Verify rows up to the watermark, and return (first bad row, error) or None.

    Without `archive`, only the rows retained in the ledger are verified.
    """
    retained: dict[int, bytes] = {}
    for row in _iter_kept_rows(connection, watermark):
        if row_hash(row[8], row[:_HASHED_COLUMNS]) != row[9]:
            return row[0], "the row does not match its hash"
        retained[row[0]] = bytes(row[9])
    if digest_row_hashes(list(retained.values())) != watermark.stayed:
        return 1, f"rows up to {watermark.sequence} are missing but were not removed by trimming"
    return None if archive is None else _find_first_bad_archived_row(archive, watermark, retained)


def _iter_kept_rows(connection: Connection, watermark: TrimWatermark) -> Iterator[tuple[Any, ...]]:
    after = 0
    while page := connection.execute(_SELECT_RETAINED, (watermark.sequence, after)).fetchall():
        yield from page
        after = page[-1][0]


def _find_first_bad_archived_row(
    archive: JournalArchive, watermark: TrimWatermark, retained: dict[int, bytes]
) -> tuple[int, str] | None:
    last = 0
    previous = GENESIS
    try:
        for row in archive.rows(0, watermark.sequence):
            if row.previous_hash != previous:
                return row.sequence, (
                    "the archived row's previous hash does not match the preceding row"
                )
            if retained.get(row.sequence, row.hash) != row.hash:
                return row.sequence, "the row differs from its archived copy"
            last = row.sequence
            previous = row.hash
    except (LedgerDamagedError, StorageError) as error:
        return last + 1, f"{error.detail}; {error.hint}"
    return (
        None
        if previous == watermark.hash
        else (last, "the last archived row does not match the trim watermark")
    )

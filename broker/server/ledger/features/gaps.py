"""The table of gaps: periods whose changes the journal may lack.

Each gap has a review, which is open as long as the gap is. A primary must be able to record a gap
beside a standby of any release, so the journal has it in the review's record, `MergeConflict`.
Only this module knows that encoding.
"""

import re
from typing import NamedTuple

import msgspec

from broker.common.units import UnixSeconds
from broker.server.ledger import columns
from broker.server.ledger.backend import Connection
from broker.server.ledger.transactions import Store
from broker.wire.journal.facts import ConflictSide, MergeConflict
from broker.wire.journal.records.failover import GAP_RULES

_INSERT = """INSERT INTO gaps (review_id, former_id, former_host, start_at, new_host, end_at, cause,
    head_term, head_sequence, head_hash) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"""
_OPEN = """SELECT r.review_id, r.sequence, r.rule, r.kept AS recovered, g.former_id, g.former_host,
        g.start_at, g.new_host, g.end_at, g.cause, g.head_term, g.head_sequence, g.head_hash
    FROM reviews r INDEXED BY reviews_open CROSS JOIN gaps g
    WHERE r.open = 1 AND g.review_id = r.review_id"""
_HEAD = re.compile(r"([0-9]{1,18}) ([0-9]{1,18}) (\S+)")


class Head(NamedTuple):
    """A journal entry that another host has seen."""

    term: int
    sequence: int
    hash: str


class Gap(msgspec.Struct, frozen=True):
    """The period from the last known row of a former primary to the next promotion.

    Attributes:
        start_at: The time of that row, or 0 if it is unknown.
        cause: The cause of the promotion.
        head: A missing row, if a host has seen one.
    """

    former_id: str
    former_host: str
    start_at: UnixSeconds
    new_host: str
    end_at: UnixSeconds
    cause: str
    head: Head | None


class GapRow(Gap, frozen=True):
    """An open gap with its review. `recovered` lists the revocations that were applied again."""

    review_id: str
    sequence: int
    rule: str
    recovered: str


def attach(review: MergeConflict, gap: Gap) -> MergeConflict:
    """Return the record of a review with one of `GAP_RULES`, extended to open this gap."""
    head = " ".join(map(str, gap.head or ()))
    start = ConflictSide(gap.former_host, gap.start_at, gap.former_id, head)
    end = ConflictSide(gap.new_host, gap.end_at, value=gap.cause)
    return msgspec.structs.replace(review, kept_side=end, lost_side=start)


def insert_if_attached(db: Connection, review: MergeConflict) -> None:
    start = review.lost_side
    end = review.kept_side
    if review.rule not in GAP_RULES or start is None or end is None:
        return
    seen = _HEAD.fullmatch(start.value)
    head = Head(int(seen[1]), int(seen[2]), seen[3]) if seen else Head(0, 0, "")
    period = (start.member_id, start.by, start.at, end.by, end.at, end.value)
    db.execute(_INSERT, (review.review_id, *period, *head))


class GapQueries(Store):
    def list_open_gaps(self) -> list[GapRow]:
        """Return the open gaps, oldest first."""
        return [_to_row(row) for row in self._fetch_all_named(f"{_OPEN} ORDER BY r.sequence")]

    def find_open_gap(self, review_id: str) -> GapRow | None:
        row = self._fetch_one_named(f"{_OPEN} AND r.review_id = ?", (review_id,))
        return None if row is None else _to_row(row)


def _to_row(row: columns.Columns) -> GapRow:
    head = Head(row["head_term"], row["head_sequence"], row["head_hash"])
    return columns.to_row(GapRow, row, head=head if head.hash else None)

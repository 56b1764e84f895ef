"""The table of reviews: whatever waits for an operator to run `certmesh review close`.

A review is about a merge conflict, a service that a restore revoked, a lost list, a gap or a theft.
The last two have their data in tables of their own. For compatibility, the record that opens any
review is `MergeConflict`, and the one that closes it is `MergeConflictReviewed`.
"""

import msgspec

from broker.common.units import UnixSeconds
from broker.server.ledger import columns, sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features import gaps, thefts
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts
from broker.wire.journal.records.failover import RECOVERED_RULE, THEFT_RULE

_INSERT = """INSERT INTO reviews (review_id, rule, subject, kept, lost, at, sequence)
    VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (review_id) DO NOTHING"""
_OPEN = """SELECT r.review_id, r.rule, r.subject, r.kept, r.lost, r.at, r.sequence, j.payload
    FROM reviews r INDEXED BY reviews_open JOIN journal j ON j.sequence = r.sequence
    WHERE r.open = 1 AND r.sequence > ? AND j.term >= ?
        AND (instr(r.review_id, ?) = 1 OR r.subject = ?) ORDER BY r.sequence LIMIT ?"""
_OPEN_COUNT = "SELECT count(*) FROM reviews INDEXED BY reviews_open WHERE open = 1"


class ReviewRow(msgspec.Struct, frozen=True):
    """An open review, as `certmesh review list` shows it. See `MergeConflict` for the fields."""

    review_id: str
    rule: str
    subject: str
    kept: str
    lost: str
    at: UnixSeconds
    sequence: int
    kept_side: facts.ConflictSide | None = None
    lost_side: facts.ConflictSide | None = None


def apply_opened(
    db: Connection, fact: facts.MergeConflict, ctx: sql_common.JournalRowContext
) -> None:
    """Open a review, unless one with its ID is open or was closed."""
    review = (fact.review_id, fact.rule, fact.subject, fact.kept, fact.lost)
    if db.execute(_INSERT, (*review, ctx.at, ctx.sequence)).rowcount:
        gaps.insert_if_attached(db, fact)
        thefts.insert_if_theft(db, fact)
    if fact.rule in {RECOVERED_RULE, THEFT_RULE}:  # each adds revocations that have no record
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def apply_closed(
    db: Connection, fact: facts.MergeConflictReviewed, _ctx: sql_common.JournalRowContext
) -> None:
    db.execute("UPDATE reviews SET open = 0 WHERE review_id = ?", (fact.review_id,))


class ReviewQueries(Store):
    def has_review(self, review_id: str) -> bool:
        """Return whether a review with this ID exists, open or closed."""
        statement = "SELECT 1 FROM reviews WHERE review_id = ?"
        return self._fetch_one(statement, (review_id,)) is not None

    def reviews(
        self, limit: int, *, term: int = 0, after: int = 0, match: str = ""
    ) -> list[ReviewRow]:
        """Return open reviews, oldest first.

        Only those created after journal entry `after` and in `term` or later are included. `match`
        selects those with this subject or ID prefix.
        """
        rows = self._fetch_all_named(_OPEN, (after, term, match, match, limit))
        return [_to_row(row) for row in rows]

    def count_open_reviews(self) -> int:
        return self._fetch_int(_OPEN_COUNT)


def _to_row(row: columns.Columns) -> ReviewRow:
    fact = sql_common.decode_and_unwrap_record(row["payload"])
    assert isinstance(fact, facts.MergeConflict)
    return columns.to_row(ReviewRow, row, kept_side=fact.kept_side, lost_side=fact.lost_side)

"""The table of stolen key holders, and of the steps that an operator must take for each.

A theft and each of its steps have a review. A primary must be able to record them beside a standby
of any release, so the journal has them in the review's record, `MergeConflict`. Only this module
knows that encoding.
"""

from typing import NamedTuple

from broker.common.units import UnixSeconds
from broker.server.ledger.backend import Connection
from broker.server.ledger.rows import MemberRow
from broker.server.ledger.transactions import Store
from broker.wire.journal.facts import ConflictSide, MergeConflict
from broker.wire.journal.records.failover import THEFT_RULE, THEFT_RULES, THEFT_STEP_RULE

_INSERT = "INSERT INTO thefts (review_id, member_id, step) VALUES (?, ?, ?)"
_OPEN = """SELECT r.review_id, t.member_id, t.step, r.kept AS summary, r.lost AS advice, r.at
    FROM reviews r INDEXED BY reviews_open CROSS JOIN thefts t
    WHERE r.open = 1 AND t.review_id = r.review_id"""


class TheftRow(NamedTuple):
    """The review of a theft, or with `step`, of one step of the response."""

    review_id: str
    member_id: str
    step: str
    summary: str
    advice: str
    at: UnixSeconds


def build_record(row: TheftRow, stolen: MemberRow, reported_on: str) -> MergeConflict:
    rule = THEFT_STEP_RULE if row.step else THEFT_RULE
    subject = f"{stolen.host}/{row.step}" if row.step else stolen.host
    side = ConflictSide(reported_on, row.at, row.member_id, row.step)
    return MergeConflict(row.review_id, rule, subject, row.summary, row.advice, side)


def insert_if_theft(db: Connection, review: MergeConflict) -> None:
    if review.rule in THEFT_RULES and (side := review.kept_side):
        db.execute(_INSERT, (review.review_id, side.member_id, side.value))


class TheftQueries(Store):
    def list_open_thefts(self) -> list[TheftRow]:
        """Return the open thefts and their open steps, oldest first."""
        return self._fetch_rows(TheftRow, f"{_OPEN} ORDER BY r.sequence")

    def find_open_theft(self, review_id: str) -> TheftRow | None:
        return self._fetch_row(TheftRow, f"{_OPEN} AND r.review_id = ?", (review_id,))

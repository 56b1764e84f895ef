"""Queries for metrics, which read only the `members` table.

Joining the certificates would be ten times slower, and a scrape must not stall the broker.
"""

from typing import NamedTuple

from broker.server.ledger.queries.roster import COUNT_LIMIT, ServedCertificateQueries
from broker.wire.ids import Role, ServedState

_CENSUS = """SELECT member_id, role, state, serving_until FROM members
    WHERE member_id > ? ORDER BY member_id LIMIT ?"""
# The condition selects the partial index, which excludes members without a certificate.
_BY_EXPIRY = """SELECT m.member_id, m.host, m.role, m.current_not_before AS not_before,
        m.not_after, m.renew_at, m.served, m.served_serial = m.current_serial AS is_newest
    FROM members m INDEXED BY members_serving
    WHERE m.state = 'active' AND m.serving_until >= 0
    ORDER BY m.serving_until, m.member_id LIMIT ?"""
_DUE_COUNT = """SELECT count(*) FROM (SELECT 1 FROM members m INDEXED BY members_due
    WHERE m.state = 'active' AND m.renew_at <= ? LIMIT ?) AS found"""


_LATEST_EXPIRY = """SELECT max(m.serving_until) FROM members m INDEXED BY members_serving
    WHERE m.state = 'active'"""


class MemberCountRow(NamedTuple):
    """The columns needed to count members by role, state and expiry."""

    member_id: str
    role: Role
    state: str
    serving_until: int | None


class MemberExpiryRow(NamedTuple):
    """An active member's certificate dates.

    `is_newest` is set if the member serves its most recently issued certificate.
    """

    member_id: str
    host: str
    role: Role
    not_before: int
    not_after: int
    renew_at: int
    served: ServedState
    is_newest: int


class MetricQueries(ServedCertificateQueries):
    def list_members_page_for_metrics(self, after: str, limit: int) -> list[MemberCountRow]:
        """Return a page of members, including revoked ones, in ID order after `after`."""
        return self._fetch_rows(MemberCountRow, _CENSUS, (after, limit))

    def list_members_by_certificate_expiry(self, limit: int) -> list[MemberExpiryRow]:
        """Return active members ordered by the expiry of the certificate they serve."""
        return self._fetch_rows(MemberExpiryRow, _BY_EXPIRY, (limit,))

    def get_latest_served_certificate_expiry(self) -> int | None:
        """Return the latest expiry of any active member's served certificate, or None."""
        return self._fetch_optional_timestamp(_LATEST_EXPIRY)

    def count_members_due_for_renewal(self, now: int) -> int:
        """Return how many active members are due for renewal, counted up to `COUNT_LIMIT`."""
        return self._fetch_int(_DUE_COUNT, (now, COUNT_LIMIT))

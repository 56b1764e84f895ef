"""The leader lease of a shared journal: one row with a term and an expiry time.

Every transaction that writes to the journal first renews this row, which locks it until the
transaction ends, so the lease cannot change hands between the check and the commit. Acquiring the
lease requires a higher term. A writer that was paused, partitioned or replaced finds a different
term and writes nothing. Only the database server's clock is used.
"""

from broker.server.ledger.postgres.session import PostgresSession
from broker.server.ledger.rows import LeaderLeaseRow

NO_HOLDER = "-"
"""The holder after a voluntary release. The next node need not wait for expiry."""

TABLE = """CREATE TABLE lease (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        holder TEXT NOT NULL,
        host TEXT NOT NULL,
        term INTEGER NOT NULL,
        ends_at TIMESTAMPTZ NOT NULL,
        successor TEXT NOT NULL,
        release INTEGER NOT NULL
    ) STRICT"""
"""`holder` is a node ID, empty until the first write. `release` is the schema version."""

_EXPIRES_AT = "clock_timestamp() + ?1 * interval '1 millisecond'"
_RENEW = f"""UPDATE lease SET holder = ?2, host = ?3, ends_at = {_EXPIRES_AT}, successor = ''
    WHERE id = 1 AND holder IN ('', ?2) AND term = ?4 AND release = ?5"""  # noqa: S608 (constant SQL)
_ACQUIRE = f"""UPDATE lease SET holder = ?2, host = ?3, ends_at = {_EXPIRES_AT}, successor = '',
    term = ?4
    WHERE id = 1 AND term < ?4 AND release = ?5
        AND (holder IN ('', ?2, '{NO_HOLDER}') OR ends_at <= clock_timestamp())"""  # noqa: S608 (constant SQL)
_RELEASE = f"""UPDATE lease SET holder = '{NO_HOLDER}', ends_at = clock_timestamp(), successor = ?1
    WHERE id = 1 AND holder = ?2"""  # noqa: S608 (constant SQL)
_RETIRE = """UPDATE lease SET holder = '=' || ?1, host = ?2, ends_at = '9999-01-01', successor = ''
    WHERE id = 1 AND (holder IN ('', '-', ?1, '=' || ?1) OR ends_at <= clock_timestamp())"""
_SELECT = """SELECT holder, host, term, successor, release,
        CAST(extract(epoch FROM ends_at - clock_timestamp()) * 1000 AS BIGINT)
    FROM lease WHERE id = 1"""


class LeaderLease:
    """One node's operations on the leader lease.

    Args:
        node: This node's random ID, stable across restarts.
        host: This node's name, for display.
        duration_ms: How long the lease lasts without renewal.
        release: The schema version that this release supports.
    """

    def __init__(self, node: str, host: str, duration_ms: int, release: int) -> None:
        self._node = node
        self._host = host
        self._duration_ms = duration_ms
        self._release = release

    def renew(self, session: PostgresSession, term: int) -> bool:
        """Renew the lease for `term` and lock it until the transaction ends."""
        return self._update_lease_row(session, _RENEW, term)

    def acquire(self, session: PostgresSession, term: int) -> bool:
        """Acquire a free or expired lease in a higher term."""
        return self._update_lease_row(session, _ACQUIRE, term)

    def release(self, session: PostgresSession, successor: str) -> None:
        """Release the lease so that another node can acquire it immediately."""
        session.execute(_RELEASE, (successor, self._node))

    def block_writes_permanently(self, session: PostgresSession) -> bool:
        """Permanently block writes, because this node is moving the journal elsewhere."""
        return session.execute(_RETIRE, (self._node, self._host)).rowcount == 1

    def read(self, session: PostgresSession) -> LeaderLeaseRow:
        """Return the current lease."""
        row = session.execute(_SELECT).fetchone()
        if row is None:
            raise session.DatabaseError("the leader lease row is missing")
        holder, host, term, successor, release, left_ms = row
        if release != self._release:
            raise session.DatabaseError(f"the database schema has changed to version {release}")
        is_free = holder in {"", NO_HOLDER} or left_ms <= 0
        is_own = holder == self._node
        is_retired = holder.startswith("=")
        return LeaderLeaseRow(host, term, successor, left_ms, is_own, is_free, is_retired)

    def _update_lease_row(self, session: PostgresSession, statement: str, term: int) -> bool:
        parameters = (self._duration_ms, self._node, self._host, term, self._release)
        return session.execute(statement, parameters).rowcount == 1

"""Tables and queries for remote worker grants, derived from the journal.

A grant from the other side of a split brain is merged unchanged. A revocation always wins, even if
it precedes the grant. A grant is bound to one key. If the two sides bound different keys, the grant
is revoked, because the intended key is unknown and re-enrolling is cheap.

A grant also ends when its member is no longer active. A member that rejoins needs a new one.
"""

from broker.server.ledger import columns, sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.rows import WorkerGrantRow
from broker.server.ledger.sql_common import JournalRowContext, add_on_conflict_clause_if_merged
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts

_ENROLL = """INSERT INTO worker_grants (sequence, grant_id, member_id, host, enrolled_at)
             VALUES (?, ?, ?, ?, ?)"""
_BIND = "INSERT INTO worker_keys (grant_id, public_key, sequence, stamp) VALUES (?, ?, ?, ?)"
_SELECT_KEY = "SELECT public_key FROM worker_keys WHERE grant_id = ?"
_REVOKE = "INSERT INTO worker_revocations VALUES (?, ?) ON CONFLICT (grant_id) DO NOTHING"


def apply_worker_host_authorized(
    db: Connection, fact: facts.RemoteWorkerHostAuthorized, ctx: JournalRowContext
) -> None:
    """Insert a remote worker grant. A duplicate ID violates a constraint."""
    grant = (fact.grant_id, fact.member_id, fact.host, ctx.at)
    db.execute(add_on_conflict_clause_if_merged(_ENROLL, ctx), (ctx.sequence, *grant))


def apply_worker_key_registered(
    db: Connection, fact: facts.RemoteWorkerKeyRegistered, ctx: JournalRowContext
) -> None:
    """Bind a remote worker grant to its CURVE key.

    A second key is an error, unless it was merged after a split brain, which revokes the grant.
    """
    bound = (fact.grant_id, fact.public_key, ctx.sequence, ctx.logical_time.sort_key)
    db.execute(add_on_conflict_clause_if_merged(_BIND, ctx), bound)
    (public_key,) = db.execute(_SELECT_KEY, (fact.grant_id,)).fetchone()
    if public_key != fact.public_key:
        db.execute(_REVOKE, (fact.grant_id, ctx.sequence))


def apply_worker_grant_revoked(
    db: Connection, fact: facts.RemoteWorkerGrantRevoked, ctx: JournalRowContext
) -> None:
    """Permanently revoke a remote worker grant, even one that this ledger has not seen yet."""
    db.execute(_REVOKE, (fact.grant_id, ctx.sequence))


_SELECT_GRANT = """SELECT g.grant_id, g.member_id, coalesce(m.host, g.host) AS host,
        g.enrolled_at, j.actor, j.payload, coalesce(k.public_key, '') AS public_key,
        r.grant_id IS NOT NULL OR coalesce(m.state, '') <> 'active' AS is_ended
    FROM worker_grants g JOIN journal j ON j.sequence = g.sequence
    LEFT JOIN members m ON m.member_id = g.member_id
    LEFT JOIN worker_keys k ON k.grant_id = g.grant_id
    LEFT JOIN worker_revocations r ON r.grant_id = g.grant_id"""


_IS_ACTIVE = "r.grant_id IS NULL AND m.state = 'active'"


_BY_KEY = f"{_SELECT_GRANT} WHERE k.public_key = ? AND {_IS_ACTIVE} ORDER BY k.stamp LIMIT 1"


_BY_MEMBER = f"{_SELECT_GRANT} WHERE g.member_id = ? AND {_IS_ACTIVE} ORDER BY g.sequence DESC"


_NEWEST = f"{_SELECT_GRANT} ORDER BY g.sequence DESC LIMIT ?"


_USED = "SELECT count(*) FROM worker_keys WHERE public_key = ?"


class RemoteWorkerGrantQueries(Store):
    def find_worker_grant_by_public_key(self, public_key: str) -> WorkerGrantRow | None:
        """Return the active remote worker grant for this CURVE key.

        If a split brain created two, return the one that was bound first.
        """
        row = self._fetch_one_named(_BY_KEY, (public_key,))
        return None if row is None else _to_worker_grant_row(row)

    def list_worker_grants_for_member(self, member_id: str) -> list[WorkerGrantRow]:
        """Return a member's active remote worker grants, newest first.

        A split brain can leave more than one.
        """
        return [
            _to_worker_grant_row(row) for row in self._fetch_all_named(_BY_MEMBER, (member_id,))
        ]

    def workers(self, limit: int) -> list[WorkerGrantRow]:
        """Return the remote worker grants, including revoked ones, newest first."""
        return [_to_worker_grant_row(row) for row in self._fetch_all_named(_NEWEST, (limit,))]

    def was_worker_key_ever_registered(self, public_key: str) -> bool:
        """Return whether any grant, active or not, has been bound to this key."""
        return self._fetch_int(_USED, (public_key,)) > 0


def _to_worker_grant_row(row: columns.Columns) -> WorkerGrantRow:
    enrolled_by = sql_common.get_original_actor(row["actor"], row["payload"])
    return columns.to_row(WorkerGrantRow, row, enrolled_by=enrolled_by)

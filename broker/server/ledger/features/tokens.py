"""Tables and queries for API tokens, derived from the journal.

A token from the other side of a split brain is merged unchanged. A revocation always wins, even if
it precedes the token's creation in the journal.
"""

from broker.server.ledger import columns, sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.rows import TokenRow
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts

_INSERT_TOKEN = """INSERT INTO tokens (sequence, token_id, name, scopes, expires_at, created_at)
           VALUES (?, ?, ?, ?, ?, ?)"""


def apply_token_created(
    db: Connection, fact: facts.APITokenCreated, ctx: sql_common.JournalRowContext
) -> None:
    """Insert a token. A duplicate ID violates a constraint."""
    token = (
        fact.token_id,
        fact.name,
        sql_common.encode_json_column(fact.scopes),
        fact.expires_at,
        ctx.at,
    )
    db.execute(
        sql_common.add_on_conflict_clause_if_merged(_INSERT_TOKEN, ctx), (ctx.sequence, *token)
    )


def apply_token_revoked(
    db: Connection, fact: facts.TokenRevoked, ctx: sql_common.JournalRowContext
) -> None:
    """Permanently revoke a token, even one that this ledger has not seen yet."""
    db.execute(
        "INSERT INTO token_revocations VALUES (?, ?) ON CONFLICT (token_id) DO NOTHING",
        (fact.token_id, ctx.sequence),
    )
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


_SELECT_TOKEN = """SELECT t.token_id, t.name, t.scopes, t.expires_at, t.created_at, j.actor,
    j.payload,
        r.token_id IS NOT NULL AS revoked
    FROM tokens t JOIN journal j ON j.sequence = t.sequence
    LEFT JOIN token_revocations r ON r.token_id = t.token_id"""


class TokenQueries(Store):
    def token(self, token_id: str) -> TokenRow | None:
        row = self._fetch_one_named(f"{_SELECT_TOKEN} WHERE t.token_id = ?", (token_id,))
        return None if row is None else _to_token_row(row)

    def tokens(self, limit: int) -> list[TokenRow]:
        """Return the newest tokens, including expired and revoked ones, newest first."""
        rows = self._fetch_all_named(f"{_SELECT_TOKEN} ORDER BY t.sequence DESC LIMIT ?", (limit,))
        return [_to_token_row(row) for row in rows]

    def list_active_api_tokens(self, now: int) -> list[TokenRow]:
        """Return all unexpired, unrevoked tokens, newest first."""
        statement = (
            f"{_SELECT_TOKEN} WHERE r.token_id IS NULL AND t.expires_at > ? ORDER BY t.sequence "
            "DESC"
        )
        return [_to_token_row(row) for row in self._fetch_all_named(statement, (now,))]


def _to_token_row(row: columns.Columns) -> TokenRow:
    creator = sql_common.get_original_actor(row["actor"], row["payload"])
    return columns.to_row(TokenRow, row, created_by=creator)

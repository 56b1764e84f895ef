"""Tables and queries for dashboard grants, derived from the journal.

A withdrawal is stored with the revoked API tokens, so the trust bundle carries it and a restore or
a rollback recovers it. It always wins, even if it precedes the grant in the journal.
"""

import msgspec

from broker.common.units import UnixSeconds
from broker.server.ledger import columns, sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.features import tokens
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts

_INSERT = "INSERT INTO dashboard_grants VALUES (?, ?, ?, ?, ?, ?)"
_SELECT = """SELECT g.grant_id, g.label, g.serial, g.scopes, g.created_at, j.actor, j.payload
    FROM dashboard_grants g JOIN journal j ON j.sequence = g.sequence
    WHERE NOT EXISTS (SELECT 1 FROM token_revocations r WHERE r.token_id = g.grant_id)"""


class DashboardGrantRow(msgspec.Struct, frozen=True):
    """Scopes that were given to one certificate of a guest, and not withdrawn."""

    grant_id: str
    label: str
    serial: str
    scopes: tuple[str, ...]
    created_at: UnixSeconds
    created_by: str


def make_history_key(label: str) -> str:
    """Return the holder ID under which a person's grants and withdrawals are indexed."""
    return f"dashboard:{label}"


def apply_granted(
    db: Connection, fact: facts.DashboardAccessGranted, ctx: sql_common.JournalRowContext
) -> None:
    scopes = sql_common.encode_json_column(fact.scopes)
    values = (ctx.sequence, fact.grant_id, fact.label, fact.serial, scopes, ctx.at)
    db.execute(sql_common.add_on_conflict_clause_if_merged(_INSERT, ctx), values)
    sql_common.index_journal_row_by_holder(db, make_history_key(fact.label), ctx.sequence)


def apply_withdrawn(
    db: Connection, fact: facts.DashboardAccessWithdrawn, ctx: sql_common.JournalRowContext
) -> None:
    tokens.apply_token_revoked(db, facts.TokenRevoked(fact.grant_id, fact.label), ctx)
    sql_common.index_journal_row_by_holder(db, make_history_key(fact.label), ctx.sequence)


class DashboardGrantQueries(Store):
    def get_dashboard_grant(self, grant_id: str) -> DashboardGrantRow | None:
        row = self._fetch_one_named(f"{_SELECT} AND g.grant_id = ?", (grant_id,))
        return None if row is None else _to_row(row)

    def find_dashboard_grant(self, serial: str) -> DashboardGrantRow | None:
        """Return a certificate's grant; the later one if a split brain created two."""
        statement = f"{_SELECT} AND g.serial = ? ORDER BY g.sequence DESC LIMIT 1"
        row = self._fetch_one_named(statement, (serial,))
        return None if row is None else _to_row(row)

    def list_dashboard_grants(self, label: str = "") -> list[DashboardGrantRow]:
        """Return the grants of one person or of all, ordered by person and age."""
        rows = self._fetch_all_named(f"{_SELECT} ORDER BY g.label, g.sequence")
        return [_to_row(row) for row in rows if label in ("", row["label"])]

    def had_dashboard_grant(self, label: str, serial: str) -> bool:
        """Return whether a person ever had a grant, for this serial unless it is empty."""
        rows = self._fetch_all("SELECT serial FROM dashboard_grants WHERE label = ?", (label,))
        return any(serial in ("", row[0]) for row in rows)


def _to_row(row: columns.Columns) -> DashboardGrantRow:
    creator = sql_common.get_original_actor(row["actor"], row["payload"])
    return columns.to_row(DashboardGrantRow, row, created_by=creator)

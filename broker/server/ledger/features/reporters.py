"""The tables of whether members report the CA's failure, and which alert targets each has held."""

from broker.server.ledger.backend import Connection
from broker.server.ledger.sql_common import JournalRowContext, decode_and_unwrap_record
from broker.server.ledger.transactions import Store
from broker.wire.journal.facts import AlertTargetsLent, MeshCreated, ReportersSet
from broker.wire.journal.records.settings import ReportersMode

_SET_MODE = """INSERT INTO reporters_mode VALUES (1, ?1, ?2) ON CONFLICT (id)
    DO UPDATE SET mode = ?1, stamp = ?2 WHERE reporters_mode.stamp < ?2"""
_LEND = """INSERT INTO lent_targets VALUES (?1, ?2, ?3) ON CONFLICT (member_id, kind)
    DO UPDATE SET is_current = ?3"""
_CURRENT = "SELECT member_id, kind FROM lent_targets WHERE is_current = 1 ORDER BY member_id, kind"
_OF_MEMBER = "SELECT kind FROM lent_targets WHERE member_id = ? ORDER BY kind"
_OF_HOST = """SELECT DISTINCT l.kind FROM lent_targets l JOIN members m ON m.member_id = l.member_id
    WHERE m.host = ? ORDER BY l.kind"""


def apply_reporters_set(db: Connection, fact: ReportersSet, ctx: JournalRowContext) -> None:
    db.execute(_SET_MODE, (fact.mode, ctx.logical_time.sort_key))


def apply_targets_lent(db: Connection, fact: AlertTargetsLent, _ctx: JournalRowContext) -> None:
    """No row is ever deleted, so a merge keeps what either primary has lent."""
    db.execute("UPDATE lent_targets SET is_current = 0 WHERE member_id = ?", (fact.member_id,))
    for kind in (*fact.earlier, *fact.targets):
        db.execute(_LEND, (fact.member_id, kind, int(kind in fact.targets)))


class ReporterQueries(Store):
    def get_reporters_mode(self) -> ReportersMode:
        """Return the operator's last choice, or else the one that the mesh was created with."""
        if chosen := self._fetch_one("SELECT mode FROM reporters_mode WHERE id = 1"):
            return "auto" if chosen[0] == "auto" else "off"
        first = self._fetch_one("SELECT payload FROM journal WHERE sequence = 1")
        fact = decode_and_unwrap_record(first[0]) if first else None
        return "auto" if isinstance(fact, MeshCreated) and fact.reporters else "off"

    def list_reporters(self) -> dict[str, tuple[str, ...]]:
        """Return the kinds of targets that are lent now, by member ID."""
        lent: dict[str, tuple[str, ...]] = {}
        for member_id, kind in self._fetch_all(_CURRENT):
            lent[member_id] = (*lent.get(member_id, ()), kind)
        return lent

    def list_targets_ever_lent(self, member_id: str) -> tuple[str, ...]:
        return tuple(kind for (kind,) in self._fetch_all(_OF_MEMBER, (member_id,)))

    def list_targets_lent_to_name(self, host: str) -> tuple[str, ...]:
        """Return the kinds that any member with this name has held, such as before a rejoin."""
        return tuple(kind for (kind,) in self._fetch_all(_OF_HOST, (host,)))

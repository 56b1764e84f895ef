"""The table of the operator's last choice of who keeps copies of the backup."""

from typing import NamedTuple

from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.transactions import Store
from broker.wire.cluster.backup_copies import CopiesMode
from broker.wire.journal.facts import BackupCopiesSet, MeshCreated

_SET = """INSERT INTO backup_copies (id, mode, member_ids, sequence, stamp)
    VALUES (1, ?1, ?2, ?3, ?4) ON CONFLICT (id)
    DO UPDATE SET mode = ?1, member_ids = ?2, sequence = ?3, stamp = ?4
    WHERE backup_copies.stamp < ?4"""
_SELECT = """SELECT b.mode, b.member_ids, j.term
    FROM backup_copies b JOIN journal j ON j.sequence = b.sequence WHERE b.id = 1"""


class CopiesSetting(NamedTuple):
    """Who keeps copies of the backup. `term` is that of the operator's choice, if there was one."""

    mode: CopiesMode
    member_ids: tuple[str, ...] = ()
    term: int = 0


def apply_set(db: Connection, fact: BackupCopiesSet, ctx: sql_common.JournalRowContext) -> None:
    """The last writer wins."""
    member_ids = sql_common.encode_json_column(fact.member_ids)
    db.execute(_SET, (fact.mode, member_ids, ctx.sequence, ctx.logical_time.sort_key))


class BackupCopiesQueries(Store):
    def get_backup_copies_setting(self) -> CopiesSetting:
        """Return the operator's last choice, or else the one that the mesh was created with."""
        if chosen := self._fetch_row(CopiesSetting, _SELECT):
            return chosen
        first = self._fetch_one("SELECT payload FROM journal WHERE sequence = 1")
        fact = sql_common.decode_and_unwrap_record(first[0]) if first else None
        is_on = isinstance(fact, MeshCreated) and fact.backup_copies
        return CopiesSetting("auto" if is_on else "off")

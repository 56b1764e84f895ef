"""The table of shared settings, which points to the journal entry that last set each feature.

It also points to the owner of each credential, under keys that are not feature names.
"""

from typing import NamedTuple

from broker.server.ledger.backend import Connection
from broker.server.ledger.sql_common import JournalRowContext, decode_and_unwrap_record
from broker.server.ledger.transactions import Store
from broker.wire.backup_copies import CopiesMode
from broker.wire.codec import decode_journal_record
from broker.wire.facts import BackupCopiesSet, MeshCreated, RecordMergedFromFormerPrimary
from broker.wire.facts_settings import SettingsShared

_SET = """INSERT INTO shared_settings VALUES (?1, ?2, ?3) ON CONFLICT (feature)
    DO UPDATE SET sequence = ?2, stamp = ?3 WHERE shared_settings.stamp < ?3"""
_SELECT = """SELECT j.payload FROM shared_settings s JOIN journal j ON j.sequence = s.sequence
    WHERE instr(s.feature, ?) <> 1 ORDER BY s.feature"""
OWNER_PREFIX = "owner of "
BACKUP_COPIES_KEY = "backup copies"
_COPIES = """SELECT payload, term FROM journal
    WHERE sequence = coalesce((SELECT sequence FROM shared_settings WHERE feature = ?), 1)"""


class CopiesSetting(NamedTuple):
    """Who keeps copies of the backup. `term` is that of the operator's choice, if there was one."""

    mode: CopiesMode
    member_ids: tuple[str, ...] = ()
    term: int = 0


def point_to_row(db: Connection, key: str, ctx: JournalRowContext) -> None:
    """Make this journal row the value of `key`. The last writer wins."""
    db.execute(_SET, (key, ctx.sequence, ctx.stamp.sort_key))


def apply_backup_copies_set(db: Connection, _fact: BackupCopiesSet, ctx: JournalRowContext) -> None:
    point_to_row(db, BACKUP_COPIES_KEY, ctx)


def apply_settings_shared(db: Connection, fact: SettingsShared, ctx: JournalRowContext) -> None:
    point_to_row(db, fact.feature, ctx)


class SharedSettingsQueries(Store):
    def list_shared_settings(self) -> list[SettingsShared]:
        """Return the record in effect for each feature that has ever been shared."""
        records = []
        for (payload,) in self._fetch_all(_SELECT, (OWNER_PREFIX,)):
            fact = decode_journal_record(payload)
            if isinstance(fact, RecordMergedFromFormerPrimary):
                fact = decode_journal_record(fact.payload)
            if isinstance(fact, SettingsShared):  # the table also points to other records
                records.append(fact)
        return records

    def get_backup_copies_setting(self) -> CopiesSetting:
        """Return the operator's last choice, or else the one that the mesh was created with."""
        row = self._fetch_one(_COPIES, (BACKUP_COPIES_KEY,))
        fact = decode_and_unwrap_record(row[0]) if row else None
        if row and isinstance(fact, BackupCopiesSet):
            return CopiesSetting(fact.mode, fact.member_ids, row[1])
        is_on = isinstance(fact, MeshCreated) and fact.backup_copies
        return CopiesSetting("auto" if is_on else "off")

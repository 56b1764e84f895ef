"""The table of shared settings, which points to the journal entry that last set each feature."""

from broker.server.ledger.backend import Connection
from broker.server.ledger.sql_common import JournalRowContext, decode_and_unwrap_record
from broker.server.ledger.transactions import Store
from broker.wire.journal.records.settings import SettingsShared

_SET = """INSERT INTO shared_settings VALUES (?1, ?2, ?3) ON CONFLICT (feature)
    DO UPDATE SET sequence = ?2, stamp = ?3 WHERE shared_settings.stamp < ?3"""
_SELECT = """SELECT j.payload FROM shared_settings s JOIN journal j ON j.sequence = s.sequence
    ORDER BY s.feature"""


def apply_settings_shared(db: Connection, fact: SettingsShared, ctx: JournalRowContext) -> None:
    """The last writer wins."""
    db.execute(_SET, (fact.feature, ctx.sequence, ctx.logical_time.sort_key))


class SharedSettingsQueries(Store):
    def list_shared_settings(self) -> list[SettingsShared]:
        """Return the record in effect for each feature that has ever been shared."""
        records = []
        for (payload,) in self._fetch_all(_SELECT):
            fact = decode_and_unwrap_record(payload)
            assert isinstance(fact, SettingsShared)
            records.append(fact)
        return records

"""Index the journal records of who owns a credential, and whose access has ended."""

from broker.server.ledger import shared_settings, sql_common
from broker.server.ledger.backend import Connection
from broker.server.ledger.split_brain_merge_queries import HistoryRecord, MergeQueries
from broker.wire.facts import AccessEnded, OwnerSet

_OWNER = "SELECT sequence FROM shared_settings WHERE feature = ?"
_ENDINGS_KEY = "ended access"


def apply_owner_set(db: Connection, fact: OwnerSet, ctx: sql_common.JournalRowContext) -> None:
    shared_settings.point_to_row(db, shared_settings.OWNER_PREFIX + fact.credential_id, ctx)


def apply_access_ended(
    db: Connection, _fact: AccessEnded, ctx: sql_common.JournalRowContext
) -> None:
    sql_common.index_journal_row_by_holder(db, _ENDINGS_KEY, ctx.sequence)


class OwnerQueries(MergeQueries):
    def get_owner(self, credential_id: str) -> OwnerSet | None:
        record = self.get_owner_record(credential_id)
        return record.fact if record and isinstance(record.fact, OwnerSet) else None

    def get_owner_record(self, credential_id: str) -> HistoryRecord | None:
        row = self._fetch_one(_OWNER, (shared_settings.OWNER_PREFIX + credential_id,))
        return self._read_history_record(row[0]) if row else None

    def list_access_endings(self) -> list[HistoryRecord]:
        return self.list_name_and_account_change_records(_ENDINGS_KEY)

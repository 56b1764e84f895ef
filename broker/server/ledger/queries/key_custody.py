"""Queries about who has had a CA key, and about what a thief could have done with it."""

from broker.server.ledger.queries.split_brain_merge import HistoryRecord, MergeQueries
from broker.wire.journal import facts

_HAD_ROLE = "(m.role <> 'member' OR m.role_sequence <> m.sequence)"
_POSITIONS = f"""SELECT m.sequence, m.role_sequence FROM members m
    WHERE m.member_id = ? AND {_HAD_ROLE}"""  # noqa: S608 (constant SQL)
_REVOKED = f"""SELECT m.member_id, j.actor FROM revocations r
    JOIN members m ON m.member_id = r.member_id JOIN journal j ON j.sequence = r.sequence
    WHERE {_HAD_ROLE} ORDER BY r.sequence DESC LIMIT ?"""  # noqa: S608 (constant SQL)
_LAST_THEFT = """SELECT coalesce(max(r.sequence), 0) FROM thefts t
    JOIN reviews r ON r.review_id = t.review_id"""
_LAST_ROLLOVER = "SELECT coalesce(max(sequence), 0) FROM rollovers"
_REVOKED_BEFORE = f"""SELECT m.member_id FROM revocations r
    JOIN members m ON m.member_id = r.member_id
    WHERE {_HAD_ROLE} AND r.sequence < ? ORDER BY r.sequence DESC LIMIT ?"""  # noqa: S608 (constant SQL)
_ROLE_RECORDS = """SELECT sequence FROM journal WHERE sequence >= ? AND sequence <= ? AND event IN
    ('member.joined', 'member.moved', 'standby.ready', 'failover.promoted', 'merge.adopted')
    AND instr(payload, ?) > 0"""
_REVOCATION = "SELECT sequence FROM revocations WHERE member_id = ?"
_FORWARDED = """SELECT f.sequence FROM forwarded_requests f
    JOIN journal j ON j.sequence = f.sequence WHERE instr(j.payload, ?) > 0"""
_TOTP = "SELECT totp_sequence FROM mesh WHERE id = 1 AND totp_sequence > 0"
REVOKED_MAX = 200


class KeyCustodyQueries(MergeQueries):
    def has_received_ca_key(self, member_id: str) -> bool:
        """Return whether the member created or fetched a CA key before its last change of role."""
        if (positions := self._fetch_one(_POSITIONS, (member_id,))) is None:
            return False
        records = self._iter_records_for_query(_ROLE_RECORDS, (*positions, member_id.encode()))
        return any(_get_key_recipient(fact) == member_id for _, fact in records)

    def find_last_role_change(self, member_id: str) -> HistoryRecord | None:
        row = self._fetch_one(_POSITIONS, (member_id,))
        return None if row is None else self._read_history_record(row[1])

    def find_member_revocation(self, member_id: str) -> HistoryRecord | None:
        row = self._fetch_one(_REVOCATION, (member_id,))
        return None if row is None else self._read_history_record(row[0])

    def find_last_totp_change(self) -> HistoryRecord | None:
        row = self._fetch_one(_TOTP)
        return None if row is None else self._read_history_record(row[0])

    def list_revoked_with_role(self) -> list[tuple[str, str]]:
        """Return the ID and the revoker of members that ever had a role, latest first."""
        return [(row[0], row[1]) for row in self._fetch_all(_REVOKED, (REVOKED_MAX,))]

    def list_revoked_before_theft_or_rollover(self) -> list[str]:
        """Return the former key holders that a theft report or a rollover has followed."""
        sequence = max(self._fetch_int(_LAST_THEFT), self._fetch_int(_LAST_ROLLOVER))
        rows = self._fetch_all(_REVOKED_BEFORE, (sequence, REVOKED_MAX)) if sequence else ()
        return [row[0] for row in rows]

    def has_forwarded_changes(self, host: str) -> bool:
        records = self._iter_records_for_query(_FORWARDED, (host.encode(),))
        return any(isinstance(f, facts.RequestForwarded) and f.host == host for _, f in records)

    def has_acme_accounts(self) -> bool:
        return self._fetch_one("SELECT 1 FROM acme_accounts WHERE ended = 0 LIMIT 1") is not None


def _get_key_recipient(fact: facts.AnyFact) -> str:
    match fact:
        case facts.StandbyReady() | facts.FailoverPromoted() | facts.MemberJoined(role="primary"):
            return fact.member_id
        case facts.MemberEndpointOrKeyChanged() if fact.holder_key:
            return fact.member_id
        case _:
            return ""

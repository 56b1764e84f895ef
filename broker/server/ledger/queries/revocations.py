"""Queries for the revocations of things other than certificates, which trust bundles carry.

Each list has the newest `limit` revocations, newest first.
"""

from collections.abc import Collection

from broker.server.ledger.transactions import Store
from broker.wire.revocation import lost_holders

_GUESTS = """SELECT guest_id, revoked_at, sequence FROM guests WHERE revoked_at IS NOT NULL
    UNION ALL SELECT guest_id, at, 0 FROM guest_revocations WHERE length(guest_id) = ?
    ORDER BY revoked_at DESC, sequence DESC, guest_id LIMIT ?"""
_ACCOUNTS = """SELECT a.account_id FROM acme_accounts a WHERE a.ended <> 0
    ORDER BY coalesce((SELECT max(h.sequence) FROM holder_changes h
        WHERE h.holder_id = a.account_id), a.sequence) DESC LIMIT ?"""
_MEMBERS = "SELECT member_id FROM revocations ORDER BY sequence DESC LIMIT ?"
# A host may have been renamed and its certificate pruned, so this selects by excluding people.
_HOST_SERIALS = """SELECT serial, not_after FROM revoked_serials WHERE holder <> ''
    AND (holder NOT IN (SELECT label FROM login_certificates)
        OR holder IN (SELECT host FROM members))
    ORDER BY sequence DESC LIMIT ?"""
_KEYS = "SELECT key_hash FROM compromised_keys ORDER BY revoked_at DESC, key_hash LIMIT ?"
_NAMES = """SELECT guest_id, name, at FROM guest_name_changes WHERE removed = 1
    ORDER BY at DESC, guest_id, name LIMIT ?"""
_GRANTED_AFTER = """SELECT 1 FROM guest_name_changes
    WHERE guest_id = ? AND name = ? AND at > ? AND removed = 0 LIMIT 1"""
_TOKENS = "SELECT token_id FROM token_revocations ORDER BY sequence DESC LIMIT ?"
_ROWS = """SELECT term, sequence, at, payload FROM journal WHERE sequence > ? AND sequence <= ?
    AND event IN ('member.revoked', 'guest.revoked', 'certificate.revoked', 'login.blocked',
        'ssh.revoked', 'ssh.label_revoked', 'token.revoked', 'dashboard.withdrawn',
        'merge.adopted') ORDER BY sequence"""
# A restored primary is promoted under its old ID, and then joins with a new one.
_LAST_PROMOTION = """SELECT max(p.stamp) FROM promotions p WHERE p.member_id = ?1
    OR (p.recovered_at > 0 AND (SELECT m.host FROM members m WHERE m.member_id = p.member_id)
        = (SELECT m.host FROM members m WHERE m.member_id = ?1))"""
_EVENTS_SINCE_BACKUP = """SELECT event, count(*) FROM journal WHERE sequence > coalesce((
        SELECT sequence FROM journal WHERE event = 'backup.created' ORDER BY sequence DESC LIMIT 1
    ), 0) GROUP BY event"""


class RevocationQueries(Store):
    def list_revoked_guest_ids(self, limit: int) -> list[str]:
        return [row[0] for row in self._fetch_all(_GUESTS, (lost_holders.ID_LENGTH, limit))]

    def list_deactivated_acme_account_ids(self, limit: int) -> list[str]:
        return self._fetch_ids(_ACCOUNTS, limit)

    def list_revoked_member_ids(self, limit: int) -> list[str]:
        return self._fetch_ids(_MEMBERS, limit)

    def list_revoked_host_serials(self, limit: int) -> list[tuple[str, int]]:
        """Return (serial, expiry) of individually revoked certificates that may be a host's."""
        return [(row[0], row[1]) for row in self._fetch_all(_HOST_SERIALS, (limit,))]

    def list_compromised_key_hashes(self, limit: int) -> list[str]:
        return self._fetch_ids(_KEYS, limit)

    def list_removed_guest_names(self, limit: int) -> list[tuple[str, str, int]]:
        """Return (guest ID, name or domain, time of its removal)."""
        return [(row[0], row[1], row[2]) for row in self._fetch_all(_NAMES, (limit,))]

    def was_name_granted_after(self, guest_id: str, name: str, at: int) -> bool:
        return self._fetch_one(_GRANTED_AFTER, (guest_id, name, at)) is not None

    def list_revoked_token_ids(self, limit: int) -> list[str]:
        return self._fetch_ids(_TOKENS, limit)

    def list_revocation_rows(self, after: int, last: int) -> list[tuple[int, int, int, bytes]]:
        """Return the term, sequence, time and payload of journal rows that may revoke a holder."""
        return [(r[0], r[1], r[2], bytes(r[3])) for r in self._fetch_all(_ROWS, (after, last))]

    def get_last_restore_or_rollback_time(self) -> int:
        """Return when a primary last resumed after a restore or a rollback, or 0 if none has."""
        return self._fetch_int("SELECT coalesce(max(recovered_at), 0) FROM promotions")

    def get_last_recovery_term(self) -> int:
        """Return the term that began with the last restore or rollback, or 0."""
        row = self._fetch_one("SELECT max(stamp) FROM promotions WHERE recovered_at > 0")
        return int(row[0].split()[0]) if row and row[0] else 0

    def list_policy_changes_since(self, term: int) -> list[bytes]:
        """Return the payloads of the policy changes in this term and later ones."""
        statement = "SELECT payload FROM journal WHERE event = 'policy.changed' AND term >= ?"
        return [bytes(row[0]) for row in self._fetch_all(statement, (term,))]

    def get_last_term_as_primary(self, member_id: str) -> int:
        """Return the last term that a member led, or 0. The first member led term 1."""
        row = self._fetch_one(_LAST_PROMOTION, (member_id,))
        if row is not None and row[0] is not None:
            return int(row[0].split()[0])
        return int(self.get_first_member_id() == member_id)

    def get_first_member_id(self) -> str | None:
        first = self._fetch_one("SELECT member_id FROM members ORDER BY sequence LIMIT 1")
        return None if first is None else str(first[0])

    def count_events_since_last_backup(self, events: Collection[str]) -> int:
        """Count the journal rows of these kinds, and all merged ones, since the last backup."""
        counts = self._fetch_all(_EVENTS_SINCE_BACKUP)
        return sum(count for event, count in counts if event in events or event == "merge.adopted")

    def _fetch_ids(self, statement: str, limit: int) -> list[str]:
        return [row[0] for row in self._fetch_all(statement, (limit,))]

"""Queries for the revocations of things other than certificates, which trust bundles carry.

Each returns the IDs of the newest `limit` revocations, newest first.
"""

from broker.ledger.transactions import Store

_GUESTS = """SELECT guest_id FROM guests WHERE revoked_at IS NOT NULL
    ORDER BY revoked_at DESC, sequence DESC LIMIT ?"""
_ACCOUNTS = "SELECT account_id FROM acme_accounts WHERE ended <> 0 ORDER BY sequence DESC LIMIT ?"
_MEMBERS = "SELECT member_id FROM revocations ORDER BY sequence DESC LIMIT ?"
_KEYS = "SELECT key_hash FROM compromised_keys ORDER BY revoked_at DESC, key_hash LIMIT ?"
_TOKENS = "SELECT token_id FROM token_revocations ORDER BY sequence DESC LIMIT ?"


class RevocationQueries(Store):
    def list_revoked_guest_ids(self, limit: int) -> list[str]:
        return self._fetch_ids(_GUESTS, limit)

    def list_ended_acme_account_ids(self, limit: int) -> list[str]:
        return self._fetch_ids(_ACCOUNTS, limit)

    def list_revoked_member_ids(self, limit: int) -> list[str]:
        return self._fetch_ids(_MEMBERS, limit)

    def list_compromised_key_hashes(self, limit: int) -> list[str]:
        return self._fetch_ids(_KEYS, limit)

    def list_revoked_token_ids(self, limit: int) -> list[str]:
        return self._fetch_ids(_TOKENS, limit)

    def _fetch_ids(self, statement: str, limit: int) -> list[str]:
        return [row[0] for row in self._fetch_all(statement, (limit,))]

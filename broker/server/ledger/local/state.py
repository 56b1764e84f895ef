"""Node-local state outside the journal: a key-value store, stored replies and presence.

Writes join the open transaction if there is one, and otherwise commit on their own.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import override

from broker.server.ledger.local import offline_copy
from broker.server.ledger.local.incarnation import INCARNATION_KEY, TERM_KEY
from broker.server.ledger.transactions import Store

_RESERVED_PREFIX = "ledger."
WRITE_PROBE_KEY = "ledger.proof"
"""Key written by `probe_writable`."""
_SET = """INSERT INTO local VALUES (?1, ?2) ON CONFLICT (key) DO UPDATE SET value = ?2"""


class LocalState(Store):
    """Access to the node-local tables."""

    _copy: offline_copy.OfflineCopy | None = None

    def use_offline_copy(self, path: Path) -> None:
        """Keep `offline_copy.KEYS` usable without the database server. Only the broker may."""
        self._copy = copy = offline_copy.OfflineCopy(path)
        if not self.is_offline and not copy.is_ahead:
            stored = {key: self.get_local_value(key) for key in offline_copy.KEYS}
            copy.save({key: value for key, value in stored.items() if value}, is_ahead=False)

    @property
    def is_offline(self) -> bool:
        """Whether the offline copy is standing in for the database."""
        return self._copy is not None and not self._backend.has_server

    def is_copied(self, key: str) -> bool:
        """Return whether the offline copy holds the value of `key`."""
        return self._copy is not None and key in offline_copy.KEYS

    def copy_local_value(self, key: str, value: bytes, *, is_stored: bool) -> None:
        """Update the offline copy. Unless `is_stored`, the database gets the value later."""
        assert self._copy is not None
        is_ahead = self._copy.is_ahead or not is_stored
        self._copy.save({**self._copy.values, key: value}, is_ahead=is_ahead)

    @override
    def begin(self) -> None:
        """Begin a transaction, after committing the values that changed during an outage."""
        super().begin()
        if self._copy is not None and self._copy.is_ahead and not self.is_offline:
            try:
                for key, value in self._copy.values.items():
                    self.set_local_value(key, value)
                self.commit()
            finally:
                self.rollback()  # after a failure, the caller expects no transaction to be open
            self._copy.save(self._copy.values, is_ahead=False)
            super().begin()

    @property
    def incarnation(self) -> str:
        """Random ID of this copy of the ledger, recorded in every row it writes."""
        return (self.get_local_value(INCARNATION_KEY) or b"").decode()

    @property
    def term(self) -> int:
        """The current term, recorded in every new row."""
        return self._term

    def set_term(self, term: int) -> None:
        """Durably advance the term. Setting the current term again does nothing.

        Raises:
            ValueError: The term is lower than the current one.
            StorageError: The ledger is shared and another node holds the leader lease.
        """
        if term < self._term:
            raise ValueError(f"term={term} is behind current={self._term}")
        if term == self._term:
            return
        with self._join_or_begin_transaction() as connection:
            self._backend.acquire_leader_lease_for_term(term)
            connection.execute(_SET, (TERM_KEY, str(term).encode()))
            self._term = term

    def get_local_value(self, key: str) -> bytes | None:
        if self._copy and key in offline_copy.KEYS and (self.is_offline or self._copy.is_ahead):
            return self._copy.values.get(key)
        row = self._fetch_one("SELECT value FROM local WHERE key = ?", (key,))
        return None if row is None else bytes(row[0])

    def set_local_value(self, key: str, value: bytes) -> None:
        """Store `value` under `key`. Keys that start with "ledger." are reserved."""
        if key.startswith(_RESERVED_PREFIX):
            raise ValueError(f"key={key!r} is reserved")
        with self._join_or_begin_transaction() as connection:
            connection.execute(_SET, (key, value))

    def list_local_values(self, prefix: str) -> dict[str, bytes]:
        """Return the values whose key starts with `prefix`, by the rest of the key."""
        statement = "SELECT key, value FROM local WHERE substr(key, 1, length(?1)) = ?1"
        rows = self._fetch_all(statement, (prefix,))
        return {key.removeprefix(prefix): bytes(value) for key, value in rows}

    def delete_local_value(self, key: str) -> None:
        with self._join_or_begin_transaction() as connection:
            connection.execute("DELETE FROM local WHERE key = ?", (key,))

    def require_free_space(self) -> None:
        """Raise `StorageError` if the ledger has no space to grow. Does not write to it."""
        self._backend.require_free_space()

    def probe_writable(self, nonce: int) -> None:
        """Commit a dummy write, since a disk may have free space and still reject writes.

        `nonce` must differ from the previous call, or the database may skip the write.

        Raises:
            StorageError: The write failed.
        """
        with self._join_or_begin_transaction() as connection:
            connection.execute(_SET, (WRITE_PROBE_KEY, str(nonce).encode()))

    def stored_reply(self, request_id: bytes) -> bytes | None:
        """Return the stored reply for this request ID, if any."""
        row = self._fetch_one("SELECT reply FROM requests WHERE request_id = ?", (request_id,))
        return None if row is None else bytes(row[0])

    def store_reply(self, request_id: bytes, reply: bytes, now: int) -> None:
        """Store a reply in the current transaction, so that a retry gets the same reply.

        An existing reply for the request is never replaced.
        """
        with self._join_or_begin_transaction() as connection:
            connection.execute(
                "INSERT INTO requests VALUES (?, ?, ?) ON CONFLICT (request_id) DO NOTHING",
                (request_id, now, reply),
            )

    def delete_replies_before(self, cutoff: int) -> None:
        with self._join_or_begin_transaction() as connection:
            connection.execute("DELETE FROM requests WHERE at < ?", (cutoff,))

    def load_last_heartbeats(self) -> dict[str, bytes]:
        """Return each member's saved last-heartbeat record, keyed by member ID."""
        return dict(self._fetch_all("SELECT member_id, body FROM presence"))

    def delete_last_heartbeats(self, member_ids: Sequence[str]) -> None:
        """Delete the last-heartbeat records of these members."""
        with self._join_or_begin_transaction() as connection:
            connection.executemany(
                "DELETE FROM presence WHERE member_id = ?",
                [(member_id,) for member_id in member_ids],
            )

    def save_last_heartbeats(self, changed: Mapping[str, bytes]) -> None:
        """Insert or replace the last-heartbeat records of these members."""
        with self._join_or_begin_transaction() as connection:
            connection.executemany(
                """INSERT INTO presence VALUES (?1, ?2)
                   ON CONFLICT (member_id) DO UPDATE SET body = ?2""",
                changed.items(),
            )

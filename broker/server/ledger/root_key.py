"""Find the mesh's recovery kits, and the journal's copies of a root key that they open.

A copy is in the record that created the CA, or in a later `RootKeyShared` or `KitReplaced`. The
table `shared_settings` points to the later records, under keys that are not feature names.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from broker.server.ledger.backend import Connection
from broker.server.ledger.sql_common import (
    JournalRowContext,
    decode_and_unwrap_record,
    mark_trust_bundle_changed,
)
from broker.server.ledger.transactions import Store
from broker.wire import facts

_DECLINED = "root-key declined"
_KIT = "kit "
_INSERT = "INSERT INTO shared_settings VALUES (?, ?, ?) ON CONFLICT (feature) DO NOTHING"
_KITS = "SELECT stamp, sequence, feature FROM shared_settings WHERE instr(feature, ?) = 1"
_COPIES = """SELECT sequence, event, payload FROM journal WHERE sequence IN (SELECT 1
    UNION SELECT sequence FROM rollovers WHERE pin = ?
    UNION SELECT sequence FROM shared_settings WHERE instr(feature, ?) = 1 OR instr(feature, ?) = 1
    ) ORDER BY sequence"""
_JOINS = """SELECT sequence FROM members WHERE host = ?
    AND sequence <= (SELECT sequence FROM members WHERE member_id = ?) ORDER BY sequence DESC"""
_WITH_ROOT_KEY = facts.MeshCreated | facts.RolloverStarted | facts.RootKeyShared | facts.KitReplaced

_Fetch = Callable[[str, tuple[Any, ...]], list[Any]]


class _Kit(NamedTuple):
    sequence: int
    recovery_key: str


class _Copy(NamedTuple):
    sequence: int
    is_merged: bool
    ciphertext: bytes

    def is_for(self, kit: _Kit) -> bool:
        """The writer of a merged record may not have known of `kit`."""
        is_later = self.sequence > kit.sequence and not self.is_merged
        return is_later or self.sequence == kit.sequence


def apply_shared(db: Connection, fact: facts.RootKeyShared, ctx: JournalRowContext) -> None:
    """Readers take the first copy for a kit, so a merged record cannot replace a good one."""
    key = _make_key(fact.pin)
    if _list_kits(partial(_fetch, db)):
        key = f"{key} {ctx.sequence}"
    db.execute(_INSERT, (key, ctx.sequence, ctx.stamp.sort_key))


def apply_declined(db: Connection, _fact: facts.RootKeyDeclined, ctx: JournalRowContext) -> None:
    db.execute(_INSERT, (_DECLINED, ctx.sequence, ctx.stamp.sort_key))


def apply_kit_replaced(db: Connection, fact: facts.KitReplaced, ctx: JournalRowContext) -> None:
    """The last writer wins."""
    db.execute(_INSERT, (_KIT + fact.recovery_key, ctx.sequence, ctx.stamp.sort_key))
    current = _list_kits(partial(_fetch, db))[-1]
    db.execute("UPDATE mesh SET recovery_key = ? WHERE id = 1", (current.recovery_key,))
    mark_trust_bundle_changed(db, ctx.sequence)


def read_shared_root_key(db: Connection, pin: str) -> bytes:
    """Like `get_shared_root_key`, for a process that does not own the ledger."""
    return _find_current_copy(partial(_fetch, db), pin)


class RootKeyQueries(Store):
    def get_shared_root_key(self, pin: str) -> bytes:
        """Return the key of the root with this pin as encrypted for the current kit, or b""."""
        return _find_current_copy(self._fetch_all, pin)

    def list_shared_root_keys(self, pin: str) -> list[bytes]:
        """Return every copy of a root's key, including those for replaced kits."""
        return [copy.ciphertext for copy in _iter_copies(self._fetch_all, pin)]

    def get_replacement_kit(self) -> str:
        """Return the current kit's public key, or "" if the mesh still has its first kit."""
        kits = _list_kits(self._fetch_all)
        return kits[-1].recovery_key if kits else ""

    def list_replaced_kits(self, limit: int) -> list[str]:
        """Return the public keys of the kits that were replaced, the newest first."""
        kits = _list_kits(self._fetch_all)
        if not kits:
            return []
        [(payload,)] = self._fetch_all("SELECT payload FROM journal WHERE sequence = 1")
        created = decode_and_unwrap_record(payload)
        assert isinstance(created, facts.MeshCreated)
        keys = [created.recovery_key, *(kit.recovery_key for kit in kits[:-1])]
        return [key for key in reversed(keys) if key][:limit]

    def list_join_sequences_of_name(self, host: str, member_id: str) -> list[int]:
        """Return the rows that enrolled this member and its earlier namesakes, the latest first."""
        return [row[0] for row in self._fetch_all(_JOINS, (host, member_id))]

    def is_root_key_declined(self) -> bool:
        query = "SELECT 1 FROM shared_settings WHERE feature = ?"
        return self._fetch_one(query, (_DECLINED,)) is not None


def _make_key(pin: str) -> str:
    return f"root-key {pin}"


def _fetch(db: Connection, query: str, parameters: tuple[Any, ...]) -> list[Any]:
    return db.execute(query, parameters).fetchall()


def _list_kits(fetch: _Fetch) -> list[_Kit]:
    """Return the kits that followed the first one, the current one last."""
    rows = sorted(fetch(_KITS, (_KIT,)))
    return [_Kit(sequence, key.removeprefix(_KIT)) for _stamp, sequence, key in rows]


def _iter_copies(fetch: _Fetch, pin: str) -> Iterator[_Copy]:
    for sequence, event, payload in fetch(_COPIES, (pin, _make_key(pin), _KIT)):
        fact = decode_and_unwrap_record(payload)
        assert isinstance(fact, _WITH_ROOT_KEY)
        if fact.pin == pin and fact.sealed_root_key:
            yield _Copy(sequence, event == "merge.adopted", fact.sealed_root_key)


def _find_current_copy(fetch: _Fetch, pin: str) -> bytes:
    kits = _list_kits(fetch)
    for copy in _iter_copies(fetch, pin):
        if not kits or copy.is_for(kits[-1]):
            return copy.ciphertext
    return b""

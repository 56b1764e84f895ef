"""The tables of the mesh's recovery kits, and of the copies of a root key that they open.

A copy is in the record that created the CA, or in a later `RootKeyShared` or `KitReplaced`. Readers
take the first copy for the current kit, so a merged record cannot replace a good one.
"""

from broker.server.ledger.backend import Connection
from broker.server.ledger.sql_common import JournalRowContext, mark_trust_bundle_changed
from broker.server.ledger.transactions import Store
from broker.wire.journal import facts

_INSERT_COPY = "INSERT INTO root_keys (sequence, pin, ciphertext, is_merged) VALUES (?, ?, ?, ?)"
_INSERT_KIT = """INSERT INTO kits (sequence, recovery_key, stamp, is_replacement)
    VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING"""
_REPLACEMENT = "FROM kits WHERE is_replacement = 1 ORDER BY stamp DESC, sequence DESC LIMIT 1"
_USE_LAST_KIT = f"UPDATE mesh SET recovery_key = (SELECT recovery_key {_REPLACEMENT}) WHERE id = 1"  # noqa: S608 (constant SQL)
_KITS = "SELECT recovery_key FROM kits ORDER BY is_replacement DESC, stamp DESC, sequence DESC"
_COPIES = "SELECT ciphertext FROM root_keys WHERE pin = ? ORDER BY sequence"
# The writer of a merged record may not have known of the kit that precedes it.
_CURRENT_COPY = f"""SELECT r.ciphertext
    FROM root_keys r LEFT JOIN (SELECT sequence {_REPLACEMENT}) AS kit ON true
    WHERE r.pin = ? AND (kit.sequence IS NULL OR r.sequence = kit.sequence
        OR (r.sequence > kit.sequence AND r.is_merged = 0))
    ORDER BY r.sequence LIMIT 1"""  # noqa: S608 (constant SQL)

_WithRootKey = facts.MeshCreated | facts.RolloverStarted | facts.RootKeyShared | facts.KitReplaced


def add_copy(db: Connection, fact: _WithRootKey, ctx: JournalRowContext) -> None:
    if fact.sealed_root_key:
        db.execute(_INSERT_COPY, (ctx.sequence, fact.pin, fact.sealed_root_key, ctx.adopted))


def add_first_kit(db: Connection, fact: facts.MeshCreated, ctx: JournalRowContext) -> None:
    db.execute(_INSERT_KIT, (ctx.sequence, fact.recovery_key, ctx.logical_time.sort_key, False))
    add_copy(db, fact, ctx)


def apply_declined(db: Connection, _fact: facts.RootKeyDeclined, _ctx: JournalRowContext) -> None:
    db.execute("UPDATE mesh SET is_root_key_declined = 1 WHERE id = 1")


def apply_kit_replaced(db: Connection, fact: facts.KitReplaced, ctx: JournalRowContext) -> None:
    """The last writer wins."""
    kit = (ctx.sequence, fact.recovery_key, ctx.logical_time.sort_key, True)
    if db.execute(_INSERT_KIT, kit).rowcount:
        add_copy(db, fact, ctx)
    db.execute(_USE_LAST_KIT)
    mark_trust_bundle_changed(db, ctx.sequence)


def read_shared_root_key(db: Connection, pin: str) -> bytes:
    """Like `get_shared_root_key`, for a process that does not own the ledger."""
    row = db.execute(_CURRENT_COPY, (pin,)).fetchone()
    return b"" if row is None else bytes(row[0])


class RootKeyQueries(Store):
    def get_shared_root_key(self, pin: str) -> bytes:
        """Return the key of the root with this pin as encrypted for the current kit, or b""."""
        row = self._fetch_one(_CURRENT_COPY, (pin,))
        return b"" if row is None else bytes(row[0])

    def list_shared_root_keys(self, pin: str) -> list[bytes]:
        """Return every copy of a root's key, including those for replaced kits."""
        return [ciphertext for (ciphertext,) in self._fetch_all(_COPIES, (pin,))]

    def get_replacement_kit(self) -> str:
        """Return the current kit's public key, or "" if the mesh still has its first kit."""
        row = self._fetch_one(f"SELECT recovery_key {_REPLACEMENT}")
        return "" if row is None else str(row[0])

    def list_replaced_kits(self, limit: int) -> list[str]:
        """Return the public keys of the kits that were replaced, the newest first."""
        replaced = self._fetch_all(_KITS)[1:]
        return [key for (key,) in replaced if key][:limit]

    def is_root_key_declined(self) -> bool:
        return bool(self._fetch_int("SELECT is_root_key_declined FROM mesh WHERE id = 1"))

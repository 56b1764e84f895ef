"""Record revoked serial numbers and compromised keys. Entries are never removed."""

from broker.server.ledger import sql_common
from broker.server.ledger.backend import Connection
from broker.wire.journal import facts
from broker.wire.journal.records.revocation import is_key_compromise

_INSERT_SERIAL = (
    "INSERT INTO revoked_serials VALUES (?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING"
)
_BLOCK_KEY = "INSERT INTO compromised_keys VALUES (?, ?) ON CONFLICT DO NOTHING"
_REVOKE_GUEST_CERTIFICATE = """UPDATE guest_certificates SET revoked_at = ?, reason = ?
    WHERE serial = ? AND revoked_at IS NULL"""


def apply_certificate_revoked(
    db: Connection, fact: facts.CertificateRevoked, ctx: sql_common.JournalRowContext
) -> None:
    """Revoke a serial number. A merge may add its certificate before or after this record."""
    described = (fact.key_hash, fact.holder, sql_common.encode_json_column(fact.names))
    if fact.serial:
        values = (fact.serial, ctx.sequence, fact.not_after, ctx.at, fact.reason, *described)
        db.execute(_INSERT_SERIAL, values)
        db.execute(_REVOKE_GUEST_CERTIFICATE, (ctx.at, fact.reason, fact.serial))
    if fact.key_hash:
        block_keys_if_compromised(db, ctx, fact.reason, "SELECT ? AS key_hash", fact.key_hash)
    sql_common.mark_trust_bundle_changed(db, ctx.sequence)


def block_keys_if_compromised(
    db: Connection, ctx: sql_common.JournalRowContext, reason: str, keys_query: str, value: str
) -> None:
    """If `reason` is a key compromise, block the key hashes that `keys_query` finds for `value`."""
    if is_key_compromise(reason):
        keys = sorted({key_hash for (key_hash,) in db.execute(keys_query, (value,)).fetchall()})
        db.executemany(_BLOCK_KEY, [(key_hash, ctx.at) for key_hash in keys])
        sql_common.mark_trust_bundle_changed(db, ctx.sequence)
